//! The bounded queue of one connection of a peer link. It packs messages into gRPC messages.

use crate::base::deferred_wake::DeferrableWaker;
use crate::base::wire::{PREFIX_BYTES, prefix};
use bytes::Bytes;
use http_body::Frame;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use tokio::sync::{mpsc, oneshot};
use treering_replication::base::coding::put_varint;

/// Maximum number of packets queued for a slow connection.
const QUEUE_COUNT_MAX: usize = 16 << 10;
/// The smallest limit of a queue. A queue below its limit accepts a message of any size.
pub(super) const QUEUE_BYTES_MIN: usize = 4 << 20;
/// Messages of up to this size, such as heartbeats, may exceed that limit by [`QUEUE_BYTES_MIN`].
const TINY_BYTES_MAX: usize = 256;
/// Larger messages use the bulk connection, and are sent without being copied.
pub(super) const SMALL_BYTES_MAX: usize = 384 << 10;
/// Maximum number of messages in one packet.
pub(crate) const PACKET_COUNT_MAX: usize = 64;
/// A packet ends once it has this many bytes.
const PACKET_BYTES_MAX: usize = 96 << 10;
/// Queued packets of up to this size are copied into one HTTP/2 frame, which costs less.
const MERGED_BYTES_MAX: usize = 4 << 10;
/// The most that a packet adds to a message.
const MESSAGE_OVERHEAD_BYTES: usize = 6;
/// The protobuf tag of `Packet::messages`.
pub(crate) const MESSAGES_TAG: u8 = 0x0a;

/// Returns how much of a queue's limit `message` takes.
fn charged_bytes(message: &Bytes) -> usize {
    message.len() + MESSAGE_OVERHEAD_BYTES
}

/// A gRPC message with its prefix. The contents of a large last message follow in `payload`.
pub(super) struct Packet {
    bytes: Vec<u8>,
    payload: Option<Bytes>,
    /// The sum of [`charged_bytes`] over its messages.
    charged_bytes: usize,
}

impl Packet {
    /// Encodes as many of the first messages as a packet holds. A large one ends it.
    fn take(rest: &mut &[&Bytes]) -> Packet {
        let (mut count, mut copied_bytes) = (0, 0);
        for message in rest.iter().take(PACKET_COUNT_MAX) {
            count += 1;
            if message.len() > SMALL_BYTES_MAX {
                break;
            }
            copied_bytes += message.len();
            if copied_bytes >= PACKET_BYTES_MAX {
                break;
            }
        }
        let messages;
        (messages, *rest) = rest.split_at(count);
        let bytes =
            Vec::with_capacity(PREFIX_BYTES + count * MESSAGE_OVERHEAD_BYTES + copied_bytes);
        let mut packet = Packet { bytes, payload: None, charged_bytes: 0 };
        packet.bytes.extend_from_slice(&prefix(0));
        for &message in messages {
            packet.charged_bytes += charged_bytes(message);
            packet.bytes.push(MESSAGES_TAG);
            put_varint(&mut packet.bytes, message.len() as u64);
            match message.len() <= SMALL_BYTES_MAX {
                true => packet.bytes.extend_from_slice(message),
                false => packet.payload = Some(message.clone()),
            }
        }
        let length = packet.len() - PREFIX_BYTES;
        packet.bytes[..PREFIX_BYTES].copy_from_slice(&prefix(length));
        packet
    }

    fn len(&self) -> usize {
        self.bytes.len() + self.payload.as_ref().map_or(0, Bytes::len)
    }
}

/// Creates a queue that charges its messages to `bytes`, which other queues may share.
pub(super) fn open(bytes: Arc<AtomicUsize>) -> (Sender, Queue) {
    let (sender, receiver) = mpsc::channel(QUEUE_COUNT_MAX);
    (Sender { packets: sender, bytes: Arc::clone(&bytes) }, Queue { packets: receiver, bytes })
}

/// The sending side of a queue.
pub(super) struct Sender {
    packets: mpsc::Sender<Packet>,
    /// The charges of the messages that are admitted and have not left their queue.
    bytes: Arc<AtomicUsize>,
}

impl Sender {
    /// Removes the `messages` for which the queue has no room, and sends the others in order.
    pub(super) fn send(&self, messages: &mut Vec<&Bytes>, queue_bytes_max: usize) {
        self.admit(messages, queue_bytes_max);
        let mut rest = &messages[..];
        while !rest.is_empty() {
            if let Err(error) = self.packets.try_send(Packet::take(&mut rest)) {
                self.bytes.fetch_sub(error.into_inner().charged_bytes, Ordering::Relaxed);
            }
        }
    }

    /// Charges the messages that have room, and removes the others. The check and the charge are
    /// one atomic step, so concurrent senders cannot count on the same room.
    fn admit(&self, messages: &mut Vec<&Bytes>, queue_bytes_max: usize) {
        let try_charge = |bytes: usize, limit_bytes: usize| {
            let add = |queued_bytes| (queued_bytes < limit_bytes).then_some(queued_bytes + bytes);
            self.bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok()
        };
        // Usually all of them fit.
        let total_bytes = messages.iter().map(|message| charged_bytes(message)).sum();
        if !try_charge(total_bytes, queue_bytes_max.saturating_sub(total_bytes)) {
            messages.retain(|message| {
                let extra_bytes = if message.len() <= TINY_BYTES_MAX { QUEUE_BYTES_MIN } else { 0 };
                try_charge(charged_bytes(message), queue_bytes_max + extra_bytes)
            });
        }
    }
}

/// The receiving side of a queue.
pub(super) struct Queue {
    packets: mpsc::Receiver<Packet>,
    bytes: Arc<AtomicUsize>,
}

impl Queue {
    fn poll_recv(&mut self, context: &mut Context<'_>) -> Poll<Option<Packet>> {
        let packet = ready!(self.packets.poll_recv(context));
        self.bytes.fetch_sub(packet.as_ref().map_or(0, |it| it.charged_bytes), Ordering::Relaxed);
        Poll::Ready(packet)
    }

    pub(super) async fn recv(&mut self) -> Option<Packet> {
        poll_fn(|context| self.poll_recv(context)).await
    }

    /// Makes a body of `first` and the queue. The queue returns when the body is dropped.
    pub(super) fn lend(self, first: Option<Packet>) -> (Packets, oneshot::Receiver<Queue>) {
        let (return_sender, returned) = oneshot::channel();
        let (queue, waker) = (Some((self, return_sender)), DeferrableWaker::new());
        (Packets { queue, next: first, payload: None, waker }, returned)
    }

    /// Drops packets until `future` is done. Returns `None` if the link was closed first.
    pub(super) async fn discard_during<T>(&mut self, future: impl Future<Output = T>) -> Option<T> {
        let mut future = pin!(future);
        loop {
            tokio::select! {
                output = &mut future => return Some(output),
                packet = self.recv() => drop(packet?),
            }
        }
    }
}

/// A queue as the body of a `Link` call. tonic's encoder would copy each message, and keep a buffer
/// of the largest one for as long as the link lives.
pub(super) struct Packets {
    /// The queue, and the channel that returns it when the connection drops this body.
    queue: Option<(Queue, oneshot::Sender<Queue>)>,
    /// A packet that has left the queue, and is sent next.
    next: Option<Packet>,
    /// A large message whose header has been sent.
    payload: Option<Bytes>,
    waker: DeferrableWaker,
}

impl http_body::Body for Packets {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Packets { queue: Some((queue, _)), next, payload, waker } = self.get_mut() else {
            return Poll::Ready(None);
        };
        let context = &mut waker.wrap(context);
        if let Some(payload) = payload.take() {
            return Poll::Ready(Some(Ok(Frame::data(payload))));
        }
        let first = match next.take() {
            None => ready!(queue.poll_recv(context)),
            first => first,
        };
        let Some(mut packet) = first else { return Poll::Ready(None) };
        while packet.payload.is_none()
            && packet.len() < PACKET_BYTES_MAX
            && let Poll::Ready(Some(later)) = queue.poll_recv(context)
        {
            if later.len() > MERGED_BYTES_MAX {
                *next = Some(later);
                break;
            }
            packet.bytes.extend_from_slice(&later.bytes);
        }
        *payload = packet.payload;
        Poll::Ready(Some(Ok(Frame::data(packet.bytes.into()))))
    }
}

impl Drop for Packets {
    fn drop(&mut self) {
        if let Some((queue, return_sender)) = self.queue.take() {
            // Fails only if the runtime is shutting down.
            drop(return_sender.send(queue));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::wire::peer;
    use http_body::Body;
    use prost::Message;
    use std::task::Waker;

    /// Empties the queue, and decodes what the peer would receive.
    fn receive(queue: Queue) -> Vec<Vec<Bytes>> {
        let (mut body, mut stream) = (queue.lend(None).0, Vec::new());
        let context = &mut Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(Ok(frame))) = Pin::new(&mut body).poll_frame(context) {
            stream.extend_from_slice(frame.data_ref().unwrap());
        }
        let (mut rest, mut packets) = (&stream[..], Vec::new());
        while let Some(([0, length @ ..], later)) = rest.split_first_chunk::<PREFIX_BYTES>() {
            let packet;
            (packet, rest) = later.split_at(u32::from_be_bytes(*length) as usize);
            packets.push(peer::Packet::decode(packet).unwrap().messages);
        }
        assert!(rest.is_empty());
        packets
    }

    #[test]
    fn messages_of_any_size_arrive_in_order_in_bounded_packets() {
        let sizes = [0, 1, 127, 128, 5000, PACKET_BYTES_MAX, SMALL_BYTES_MAX, SMALL_BYTES_MAX + 1];
        let sizes = (0..200).chain(sizes).chain(sizes);
        let messages: Vec<Bytes> = sizes.map(|size| vec![size as u8; size].into()).collect();
        for batch_count in [1, 7, messages.len()] {
            let (sender, queue) = open(Arc::default());
            messages
                .chunks(batch_count)
                .for_each(|it| sender.send(&mut it.iter().collect(), QUEUE_BYTES_MIN));
            let packets = receive(queue);
            let count_max = packets.iter().map(Vec::len).max();
            assert_eq!(count_max, Some(batch_count.min(PACKET_COUNT_MAX)));
            assert!(packets.concat() == messages);
            assert_eq!(sender.bytes.load(Ordering::Relaxed), 0);
        }
    }

    #[test]
    fn concurrent_senders_share_the_limit() {
        let bytes = Arc::default();
        let [(first, _first_queue), (second, queue)] = [(); 2].map(|()| open(Arc::clone(&bytes)));
        let large = Bytes::from(vec![1; 1 << 20]);
        // The first sender has not yet queued its packets.
        first.admit(&mut vec![&large; 3], QUEUE_BYTES_MIN);
        second.send(&mut vec![&large; 3], QUEUE_BYTES_MIN);
        assert_eq!(receive(queue).concat().len(), 1);
    }

    #[test]
    fn closed_queue_keeps_no_charge() {
        let (sender, _) = open(Arc::default());
        sender.send(&mut vec![&Bytes::from_static(b"lost"); 100], QUEUE_BYTES_MIN);
        assert_eq!(sender.bytes.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn full_queue_accepts_only_tiny_messages_and_only_so_many() {
        let (sender, queue) = open(Arc::default());
        let [large, tiny] = [1 << 20, TINY_BYTES_MAX].map(|size| Bytes::from(vec![1; size]));
        sender.send(&mut vec![&large; 100], QUEUE_BYTES_MIN);
        sender.send(&mut vec![&tiny; 100_000], QUEUE_BYTES_MIN);
        let messages = receive(queue).concat();
        let count = |message| messages.iter().filter(|it| *it == message).count();
        assert_eq!(count(&large), 4);
        assert!(
            (QUEUE_BYTES_MIN * 9 / 10..=QUEUE_BYTES_MIN).contains(&(count(&tiny) * tiny.len()))
        );
    }
}
