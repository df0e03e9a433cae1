//! Reads the entries and the changes of a keyspace, through the in-flight window.

use std::sync::Arc;
use std::time::Duration;
use treering_archive::cluster::{ChangePage, ScanPage};
use treering_archive::{Error, ErrorKind, Result};
use treering_dataplane::copies::{changed_entries, scanned_entries};
use treering_dataplane::driver::Driver;
use treering_replication::base::ids::KeyspaceId;
use treering_replication::request::{
    BoundsRequest, ChangesRequest, FeedPage, FeedRequest, Level, QuorumMode, Read, ReadTarget,
    Request, RequestError, Response, StreamBounds, Version,
};
use treering_replication::storage::{PageLimits, Span};

const PAGE_BYTES: usize = 256 << 10;
const SCAN_TIMEOUT_MS: u32 = 5000;
/// How long a request waits for a replica that is behind its leader.
const CATCH_UP_MS: u32 = 1000;
/// Errors are retried for this long, which covers an election or metadata that is late.
const RETRY_TIME: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) struct Reader<'a> {
    pub(super) driver: &'a Arc<Driver>,
    pub(super) keyspace: KeyspaceId,
}

fn gap() -> Error {
    ErrorKind::Gap.with_message("a tablet no longer has the changes that the archive needs")
}

fn error_of(response: Response) -> Error {
    ErrorKind::Unavailable.with_message(match response {
        // This includes a stream that was off, and a position from a lost history.
        Response::Gap { .. } => return gap(),
        // The usual message suggests a lower level.
        Response::Error(RequestError::Unavailable { reachable, members }) => {
            format!("only {reachable} of the {members} replicas of a tablet are reachable")
        }
        Response::Error(error) => error.to_string(),
        _ => "the response does not match its request".to_owned(),
    })
}

impl Reader<'_> {
    async fn execute(&self, request: Request) -> Response {
        let clock = self.driver.admission().clock;
        let give_up_at = clock.elapsed() + RETRY_TIME;
        loop {
            let response = self.driver.execute_admitted(self.keyspace, request.clone()).await;
            let lasts =
                |it: &RequestError| matches!(it, RequestError::NoSpace | RequestError::Split);
            let may_pass = matches!(&response, Response::Error(it) if !lasts(it));
            if !may_pass || clock.elapsed() >= give_up_at {
                return response;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    pub(super) async fn bounds(&self, request: BoundsRequest) -> Result<StreamBounds> {
        match self.execute(request.into()).await {
            Response::Bounds(bounds) => Ok(bounds),
            response => Err(error_of(response)),
        }
    }

    async fn feed(&self, span: &Span, after: Version, wait_ms: u32) -> Result<FeedPage> {
        let mut poll = ChangesRequest::new(span.clone(), Some(after));
        poll.wait_ms = wait_ms;
        match self.execute(FeedRequest::of_stream(poll).into()).await {
            Response::Feed(page) => Ok(page),
            response => Err(error_of(response)),
        }
    }

    pub(super) async fn changes(&self, span: Span, after: Version) -> Result<ChangePage> {
        let mut feed = self.feed(&span, after, 0).await?;
        if feed.position <= after {
            // A replica cannot judge a position that it has not passed, but the leader can.
            let tokens = span.first_token().0..=span.last_token().0;
            let bounds = self.bounds(BoundsRequest::of_range(tokens)).await?;
            if bounds.oldest.is_none() || bounds.latest < after {
                return Err(gap());
            }
            if bounds.latest > after {
                feed = self.feed(&span, after, CATCH_UP_MS).await?;
            }
        }
        let mut page = ChangePage::default();
        (page.position, page.changes) = (feed.position.0, changed_entries(feed));
        Ok(page)
    }

    pub(super) async fn scan(&self, span: Span, level: Level) -> Result<ScanPage> {
        let target = ReadTarget::Span { span: span.clone(), limits: PageLimits::bytes(PAGE_BYTES) };
        let mut request = Read::new(target, level);
        (request.mode, request.timeout_ms) = (QuorumMode::Strict, SCAN_TIMEOUT_MS);
        let mut read = match self.execute(request.into()).await {
            Response::Read(read) => read,
            response => return Err(error_of(response)),
        };
        let mut page = ScanPage::default();
        page.next = read.next.take().filter(|next| span.end.as_ref().is_none_or(|end| next < end));
        page.version = read.version.unwrap_or_default().0;
        page.entries = scanned_entries(read);
        Ok(page)
    }
}
