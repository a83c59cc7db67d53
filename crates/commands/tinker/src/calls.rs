//! Futures for long-running calls. The server replies at once with a request id, and the client
//! polls for the result. A call that is sent twice is executed only once.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use serde_json::{Value, json};
use tina_net::http::HttpError;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout, timeout_at},
};

/// The memory limit for the results of finished API calls. Results are kept after delivery, because
/// a client polls again if a response is lost.
const MAX_RESULT_BYTES: usize = 256 << 20;
const MAX_RESULTS: usize = 100_000;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Reply {
    Json(Value),
    Proto(Vec<u8>),
    File(Vec<u8>),
}

impl Reply {
    fn bytes(&self) -> usize {
        match self {
            Self::Json(_) => 1024,
            Self::Proto(bytes) | Self::File(bytes) => 1024 + bytes.len(),
        }
    }
}

type MaybeReply = Option<Arc<Reply>>;

#[derive(Debug, Default)]
struct ReplyTable {
    by_id: HashMap<String, watch::Receiver<MaybeReply>>,
    /// The ids and result sizes of finished calls, oldest first.
    done: VecDeque<(String, usize)>,
    bytes: usize,
    /// How many results have been evicted.
    gone: u64,
}

/// The running calls and the most recent results, by request id.
#[derive(Debug, Default)]
pub(crate) struct Futures {
    table: Mutex<ReplyTable>,
    /// Notified whenever a call finishes.
    completed: Notify,
}

/// The handle through which an API call's result is delivered to the polling client. Dropping it
/// without a result makes the call fail.
#[derive(Debug)]
pub(crate) struct Promise {
    id: String,
    sender: watch::Sender<MaybeReply>,
    futures: Arc<Futures>,
}

impl Promise {
    pub(crate) fn fulfil(mut self, result: Result<Reply, HttpError>) {
        self.send_result(result);
    }

    fn send_result(&mut self, result: Result<Reply, HttpError>) {
        // A failure is reported in the result's body, because the SDK would misinterpret an HTTP
        // error status.
        let reply = result.unwrap_or_else(|error| {
            let category = if error.status < 500 { "user" } else { "server" };
            Reply::Json(json!({"error": error.message, "category": category}))
        });
        let mut table = self.futures.table();
        let bytes = reply.bytes();
        table.bytes += bytes;
        table.done.push_back((std::mem::take(&mut self.id), bytes));
        while table.bytes > MAX_RESULT_BYTES || table.done.len() > MAX_RESULTS {
            let Some((id, bytes)) = table.done.pop_front() else {
                break;
            };
            table.by_id.remove(&id);
            table.bytes -= bytes;
            table.gone += 1;
        }
        drop(table);
        self.sender.send_replace(Some(Arc::new(reply)));
        self.futures.completed.notify_waiters();
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        if !self.id.is_empty() {
            // The task that was responsible for the call ended without a result.
            let lost = "the call ended without a result; see the server's log";
            self.send_result(Err(HttpError::internal(lost)));
        }
    }
}

impl Futures {
    fn table(&self) -> MutexGuard<'_, ReplyTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a call. Returns `None` if it is a duplicate.
    pub(crate) fn begin(self: &Arc<Self>, id: &str) -> Option<Promise> {
        let mut table = self.table();
        if table.by_id.contains_key(id) {
            return None;
        }
        let (sender, receiver) = watch::channel(None);
        table.by_id.insert(id.to_owned(), receiver);
        Some(Promise {
            id: id.to_owned(),
            sender,
            futures: Arc::clone(self),
        })
    }

    /// Waits for the result of the API call `id`, with the timeout `most`. `Err` means that the
    /// call is unknown or its result was evicted.
    pub(crate) async fn wait(&self, id: &str, most: Duration) -> Result<MaybeReply, ()> {
        let receiver = self.table().by_id.get(id).cloned();
        let mut receiver = receiver.ok_or(())?;
        let reply = timeout(most, receiver.wait_for(Option::is_some)).await;
        Ok(reply.ok().and_then(|reply| reply.ok()?.clone()))
    }

    /// Returns the ids and result sizes of the API calls that match `is_wanted` and finished after
    /// the cursor `seen`, together with the new cursor. If there is no such call yet, waits for one
    /// with the timeout `most`.
    pub(crate) async fn ended(
        &self,
        seen: u64,
        most: Duration,
        is_wanted: impl Fn(&str) -> bool,
    ) -> (Vec<(String, usize)>, u64) {
        let late = Instant::now() + most;
        loop {
            let completed = self.completed.notified();
            let (found, all) = {
                let table = self.table();
                let known = seen.saturating_sub(table.gone) as usize;
                let new = table.done.iter().skip(known);
                let found: Vec<_> = new.filter(|(id, _)| is_wanted(id)).cloned().collect();
                (found, table.gone + table.done.len() as u64)
            };
            if !found.is_empty() || timeout_at(late, completed).await.is_err() {
                return (found, all);
            }
        }
    }
}

/// Reorders a model's calls by sequence number, because they may arrive out of order.
#[derive(Debug)]
pub(crate) struct CallQueue<T> {
    next: u64,
    waiting: BTreeMap<u64, T>,
}

impl<T> CallQueue<T> {
    /// Creates an empty queue that expects sequence number 1 first.
    pub(crate) fn new() -> Self {
        Self {
            next: 1,
            waiting: BTreeMap::new(),
        }
    }

    /// Queues a call under its sequence number. If that number is already queued or was already
    /// processed, the call is returned to the caller instead.
    pub(crate) fn push(&mut self, number: u64, call: T) -> Option<T> {
        if number < self.next || self.waiting.contains_key(&number) {
            return Some(call);
        }
        self.waiting.insert(number, call);
        None
    }

    /// Removes and returns the call with the next sequence number, if it has arrived.
    pub(crate) fn pop(&mut self) -> Option<T> {
        let call = self.waiting.remove(&self.next)?;
        self.next += 1;
        Some(call)
    }

    /// The missing sequence number that blocks the queued calls, if any.
    pub(crate) fn missing(&self) -> Option<u64> {
        (!self.waiting.is_empty()).then_some(self.next)
    }

    /// Gives up on the missing call, and returns those that have waited for it.
    pub(crate) fn take_waiting(&mut self) -> Vec<T> {
        if let Some((last, _)) = self.waiting.last_key_value() {
            self.next = last.saturating_add(1);
        }
        std::mem::take(&mut self.waiting).into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use rand::{SeedableRng as _, seq::SliceRandom as _};

    use super::*;

    #[test]
    fn calls_are_made_in_order_and_once_however_they_arrive() {
        for seed in 0..200 {
            let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(seed);
            let mut arriving: Vec<u64> = (1..=20).chain(5..15).collect();
            arriving.shuffle(&mut rng);
            let (mut order, mut made) = (CallQueue::new(), Vec::new());
            for number in arriving {
                order.push(number, number);
                made.extend(std::iter::from_fn(|| order.pop()));
            }
            assert_eq!(made, (1..=20).collect::<Vec<_>>());
            assert_eq!(order.missing(), None);
        }
    }

    #[test]
    fn the_calls_after_one_that_never_comes_are_not_made() {
        let mut order = CallQueue::new();
        assert!(order.push(3, 'c').is_none() && order.push(4, 'd').is_none());
        assert_eq!((order.pop(), order.missing()), (None, Some(1)));
        assert_eq!(order.take_waiting(), ['c', 'd']);
        assert_eq!((order.pop(), order.missing()), (None, None));
        assert_eq!(order.push(2, 'b'), Some('b'), "too late");
        assert!(order.push(5, 'e').is_none());
        assert_eq!(order.pop(), Some('e'));
    }

    #[tokio::test]
    async fn a_result_can_be_asked_for_again_and_a_repeated_call_begins_nothing() {
        let futures = Arc::new(Futures::default());
        let promise = futures.begin("a").unwrap();
        assert!(futures.begin("a").is_none());
        assert_eq!(futures.wait("a", Duration::ZERO).await, Ok(None));
        assert_eq!(futures.wait("b", Duration::ZERO).await, Err(()));
        promise.fulfil(Ok(Reply::Json(json!(1))));
        for _ in 0..2 {
            let reply = futures.wait("a", Duration::ZERO).await.unwrap().unwrap();
            assert_eq!(*reply, Reply::Json(json!(1)));
        }
        let ended = |seen| futures.ended(seen, Duration::ZERO, |id| id == "a");
        assert_eq!(ended(0).await, (vec![("a".to_owned(), 1024)], 1));
        assert_eq!(ended(1).await, (vec![], 1));
        drop(futures.begin("c"));
        let lost = futures
            .wait("c", Duration::from_secs(9))
            .await
            .unwrap()
            .unwrap();
        assert_matches!(&*lost, Reply::Json(lost) if lost["category"] == "server");
    }

    #[test]
    fn old_results_make_room() {
        let futures = Arc::new(Futures::default());
        for id in ["a", "b", "c"] {
            let large = Reply::Proto(vec![0; MAX_RESULT_BYTES / 2 - 2048]);
            futures.begin(id).unwrap().fulfil(Ok(large));
        }
        let table = futures.table();
        assert!(!table.by_id.contains_key("a") && table.by_id.len() == 2);
    }
}
