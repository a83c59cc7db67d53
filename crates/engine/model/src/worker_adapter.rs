//! Lends a rollout worker's newest adapter to the learner rank in its process, so that the process
//! receives, converts and uploads each policy version once.

use std::{
    sync::{Arc, Condvar, Mutex, PoisonError},
    time::{Duration, Instant},
};

use crate::{Adapter, kernels::operations, lock};

/// After this long, a rank stops waiting for the worker's download, and gets a copy of its own.
const MAX_WAIT: Duration = Duration::from_secs(10);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct WorkerAdapter {
    state: Arc<Mutex<State>>,
    load_ended: Arc<Condvar>,
}

#[derive(Debug, Default)]
struct State {
    /// The digest of the adapter that the worker is fetching or preparing.
    loading: Option<Vec<u8>>,
    newest: Option<(Vec<u8>, Adapter)>,
}

impl WorkerAdapter {
    /// Announces that the worker has begun to fetch the adapter with this digest.
    pub fn begin_load(&self, digest: &[u8]) -> AdapterLoad {
        lock(&self.state).loading = Some(digest.to_vec());
        AdapterLoad {
            owner: self.clone(),
            digest: digest.to_vec(),
        }
    }

    /// Returns the worker's adapter if it has this digest. This blocks while the worker loads it.
    pub fn get(&self, digest: &[u8]) -> Option<Adapter> {
        let started = Instant::now();
        let mut state = lock(&self.state);
        while state.loading.as_deref() == Some(digest) && started.elapsed() < MAX_WAIT {
            // This wait has a deadline of its own, so rank 0 must not take it for a hang.
            operations::record();
            let woken = self.load_ended.wait_timeout(state, PROGRESS_INTERVAL);
            state = woken.unwrap_or_else(PoisonError::into_inner).0;
        }

        let (known, adapter) = state.newest.as_ref()?;
        (known == digest).then(|| adapter.clone())
    }
}

/// A load in progress. Dropping it tells a waiting rank that the load has ended.
#[derive(Debug)]
pub struct AdapterLoad {
    owner: WorkerAdapter,
    digest: Vec<u8>,
}

impl AdapterLoad {
    /// `adapter` must be the one with the announced digest.
    pub fn finish(self, adapter: &Adapter) {
        lock(&self.owner.state).newest = Some((self.digest.clone(), adapter.clone()));
    }
}

impl Drop for AdapterLoad {
    fn drop(&mut self) {
        let mut state = lock(&self.owner.state);
        state.loading.take_if(|digest| *digest == self.digest);
        self.owner.load_ended.notify_all();
    }
}
