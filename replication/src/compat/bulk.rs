//! The released methods of scans and range deletes.

use super::request::{Page, ReadTarget, Write};
use crate::bulk::{PageId, RangeDelete, Scan, ScanPage};
use crate::request as new;

#[doc(hidden)]
impl Scan {
    pub fn next_read(&mut self, depth_max: usize) -> Option<(PageId, ReadTarget)> {
        self.next_target(depth_max).map(|(id, target)| (id, target.into()))
    }

    pub fn advance(&mut self, page: Page) -> ScanPage {
        self.consume(page.into())
    }
}

#[doc(hidden)]
impl RangeDelete {
    pub fn next_read(&mut self) -> Option<ReadTarget> {
        self.next_target().map(Into::into)
    }

    pub fn advance(&mut self, page: Page, write: &mut Write) -> ScanPage {
        let mut converted = new::Write::from(write.clone());
        let page = self.consume(page.into(), &mut converted);
        *write = converted.into();
        page
    }
}
