//! The released methods of [`LsmStore`].

use super::store::{ColumnFamily, Store, StoreError, StoreRequest, StoreResponse, to_released};
use crate::storage::{self as new, LsmStore};
use std::pin::Pin;
use treering_lsm::{CorruptRange, Error};

pub enum Progress {
    Done(Result<StoreResponse, StoreError>),
    Reading(Pin<Box<dyn Future<Output = Result<StoreResponse, StoreError>> + Send>>),
    Scanning(Box<dyn FnOnce() -> Result<StoreResponse, StoreError> + Send>),
    Unsynced,
}

impl From<new::Progress> for Progress {
    fn from(it: new::Progress) -> Self {
        match it {
            new::Progress::Done(result) => Self::Done(to_released(result)),
            new::Progress::Reading(read) => {
                Self::Reading(Box::pin(async { to_released(read.await) }))
            }
            new::Progress::Scanning(run) | new::Progress::BulkLoading(run) => {
                Self::Scanning(Box::new(|| to_released(run())))
            }
            new::Progress::Unsynced => Self::Unsynced,
        }
    }
}

#[doc(hidden)]
impl LsmStore {
    pub fn corrupt_ranges(&self) -> Vec<(ColumnFamily, CorruptRange)> {
        self.corruptions().into_iter().map(|(family, range)| (family.into(), range)).collect()
    }

    pub fn discard(&self, family: ColumnFamily, range: &CorruptRange) -> Result<(), Error> {
        self.remove_corruption(family.into(), range)
    }

    pub fn visit_cached(
        &self,
        family: ColumnFamily,
        keys: &[&[u8]],
        visit: impl FnMut(usize, Option<&[u8]>),
    ) {
        self.read_from_memory(family.into(), keys, visit)
    }

    pub fn begin(&self, request: &StoreRequest) -> Progress {
        self.start(&request.clone().into()).into()
    }

    pub fn begin_all(&self, requests: &[StoreRequest]) -> Vec<Progress> {
        let requests: Vec<new::StoreRequest> = requests.iter().cloned().map(Into::into).collect();
        self.start_all(&requests).into_iter().map(Into::into).collect()
    }
}

impl Store for LsmStore {
    fn carry_out(&self, request: &StoreRequest) -> Result<StoreResponse, StoreError> {
        to_released(new::Store::execute(self, &request.clone().into()))
    }
}
