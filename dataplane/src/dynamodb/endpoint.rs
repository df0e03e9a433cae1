//! Takes one DynamoDB request through admission control and the gateway.

use crate::admission::{
    ADMISSION_WAIT_MAX, Admission, PROGRESS_BYTES, PROGRESS_TIMEOUT, Reservation, ResponseMemory,
};
use crate::base::semaphore::{Permit, attach_guard};
use crate::base::task;
use crate::metrics::CallMetrics;
use crate::net::own_host::is_own_host;
use crate::net::tokens::{Right, Tokens};
use bytes::Bytes;
use http_body::Body;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{Request, Response, header};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::time::{Instant, timeout, timeout_at};
use treering_dynamodb::{AccessKey, BODY_BYTES_MAX, Call, Gateway, Keys, Meter, Refusal, Reply};

/// Memory of an open request, including a body of up to [`SMALL_BYTES_MAX`].
const CALL_BYTES: usize = 16 << 10;
const SMALL_BYTES_MAX: usize = 2 << 10;
/// The unused capacity that a response may keep while it is sent.
const SPARE_BYTES_MAX: usize = 1 << 20;
/// A body is in memory as text, as parsed items, and as the programs that write them.
const BODY_COPY_COUNT: usize = 3;

/// The state that all connections share.
pub struct Endpoint {
    pub admission: Arc<Admission>,
    pub gateway: Arc<Gateway>,
    pub tokens: Option<Arc<Tokens>>,
    pub metrics: Arc<CallMetrics>,
    /// The advertised host, if the port is open to all local processes and to no other machine.
    pub checked_host: Option<String>,
}

impl Endpoint {
    /// Fails, which closes the connection, if the body is incomplete or arrives too slowly.
    pub(super) async fn handle(
        &self,
        request: Request<Incoming>,
        memory: &ResponseMemory,
    ) -> io::Result<Response<Full<Bytes>>> {
        let (head, mut body) = request.into_parts();
        // With this header, the client sends the body only once it is polled.
        let mut is_sending = !head.headers.contains_key(header::EXPECT);
        let reserved = Mutex::new(memory.reserve(0));
        let meter = ResponseMeter { memory, reserved, has_refused: AtomicBool::new(false) };
        let reply = match self.begin(&head) {
            Ok(call) => {
                let started_at = self.metrics.begin();
                let reply = self.execute(&head, &call, &mut body, &mut is_sending, &meter).await?;
                self.metrics.end_dynamodb(&call, &reply, started_at);
                reply
            }
            Err(reply) => {
                self.metrics.count_dynamodb_refusal(&reply);
                reply
            }
        };
        if meter.has_refused.into_inner() {
            self.admission.count_rejected_request("unsent responses");
        }
        if is_sending && !body.is_end_stream() {
            // Most clients read the error only after they have sent the whole body.
            let discarding = async move { while let Some(Ok(_)) = body.frame().await {} };
            task::spawn(timeout(PROGRESS_TIMEOUT, discarding));
        }
        // From here on, only the encoded response takes memory.
        Ok(self.gateway.respond(reply).map(|mut body| {
            if body.capacity() - body.len() > SPARE_BYTES_MAX {
                body.shrink_to_fit();
            }
            let reservation = memory.reserve(body.capacity());
            Full::new(attach_guard(body, reservation))
        }))
    }

    fn begin<'a>(&self, head: &'a Parts) -> Result<Call<'a>, Reply> {
        if let Some(advertised) = &self.checked_host
            && let Some(host) = head.headers.get(header::HOST)
            && !Authority::try_from(host.as_bytes())
                .is_ok_and(|it| is_own_host(it.host(), advertised))
        {
            return Err(Refusal::ForeignHost.into());
        }
        self.gateway.begin(head, self.tokens.as_deref().map(|tokens| tokens as &dyn Keys))
    }

    async fn execute(
        &self,
        head: &Parts,
        call: &Call<'_>,
        body: &mut Incoming,
        is_sending: &mut bool,
        meter: &dyn Meter,
    ) -> io::Result<Reply> {
        let call_bytes = CALL_BYTES + Admission::header_bytes(&head.headers);
        let Some(_slot) = self.admission.calls.try_acquire(call_bytes) else {
            return Ok(self.overloaded("open calls").into());
        };
        Ok(match self.receive(body, is_sending).await? {
            // The future is large, and would be copied with that of every request.
            Ok((bytes, _permit)) => Box::pin(self.gateway.execute(call, &bytes, meter)).await,
            Err(refusal) => refusal.into(),
        })
    }

    /// Reads a body, and then reserves the memory to execute it. Until then, only its buffer is
    /// charged, which is less than twice the bytes that have arrived.
    async fn receive(
        &self,
        body: &mut Incoming,
        is_sending: &mut bool,
    ) -> io::Result<Result<(Vec<u8>, Option<Permit>), Refusal>> {
        let (mut bytes, mut permit, mut frame) = (Vec::new(), None, Bytes::new());
        let (mut deadline, mut goal_bytes) = (Instant::now() + PROGRESS_TIMEOUT, PROGRESS_BYTES);
        loop {
            let (length, unread) = (bytes.len() + frame.len(), body.size_hint());
            if unread.lower().saturating_add(length as u64) > BODY_BYTES_MAX as u64 {
                return Ok(Err(Refusal::TooLarge));
            }
            if body.is_end_stream() {
                break;
            }
            if length > bytes.capacity() {
                let length_max = unread.exact().map_or(BODY_BYTES_MAX, |it| length + it as usize);
                let capacity = (2 * bytes.capacity()).clamp(length, length_max);
                if capacity > SMALL_BYTES_MAX {
                    permit = self.admission.reserve_for_upload(capacity, permit);
                    if permit.is_none() {
                        return Ok(Err(self.overloaded("incomplete requests")));
                    }
                }
                bytes.reserve_exact(capacity - bytes.len());
            }
            bytes.extend_from_slice(&std::mem::take(&mut frame));
            if length >= goal_bytes {
                (deadline, goal_bytes) =
                    (Instant::now() + PROGRESS_TIMEOUT, length + PROGRESS_BYTES);
            }
            *is_sending = true;
            let Some(next) = timeout_at(deadline, body.frame()).await? else { break };
            frame = next.map_err(io::Error::other)?.into_data().unwrap_or_default();
        }
        let capacity = bytes.capacity().max(bytes.len() + frame.len());
        if capacity > SMALL_BYTES_MAX {
            let pool = self.admission.client_messages.for_size(capacity);
            // During the wait, the upload's permit covers the buffer, and the connection the frame.
            match timeout(ADMISSION_WAIT_MAX, pool.acquire(BODY_COPY_COUNT * capacity)).await {
                Ok(granted) => permit = Some(granted),
                Err(_) => return Ok(Err(self.overloaded("request memory"))),
            }
        }
        bytes.reserve_exact(frame.len());
        bytes.extend_from_slice(&frame);
        Ok(Ok((bytes, permit)))
    }

    fn overloaded(&self, limit: &'static str) -> Refusal {
        self.admission.count_rejected_request(limit);
        Refusal::Overloaded(limit)
    }
}

/// The response memory that a request holds while it runs.
struct ResponseMeter<'a> {
    memory: &'a ResponseMemory,
    reserved: Mutex<Reservation>,
    has_refused: AtomicBool,
}

impl Meter for ResponseMeter<'_> {
    fn charge(&self, bytes: usize) -> bool {
        let Some(reservation) = self.memory.try_reserve(bytes) else {
            self.has_refused.store(true, Relaxed);
            return false;
        };
        self.reserved.lock().merge(reservation);
        true
    }

    fn force_charge(&self, bytes: usize) {
        self.reserved.lock().merge(self.memory.reserve(bytes));
    }
}

impl Keys for Tokens {
    fn find(&self, id: &str, keyspace: &str) -> Option<AccessKey> {
        let (secret, grant) = self.access_key(id)?;
        let right = grant.right_in(Some(keyspace)).map(|right| match right {
            Right::Read => treering_dynamodb::Right::Read,
            Right::Write => treering_dynamodb::Right::Write,
            Right::Admin => treering_dynamodb::Right::Admin,
        });
        Some(AccessKey::new(secret, right))
    }
}
