//! Tracks the samples that a worker was assigned, until their completions are acknowledged.
//!
//! After a reconnect the coordinator requests again what it still needs. Running samples aren't
//! started twice, and finished ones are sent again. Samples that weren't requested again are
//! cancelled when the next adapter arrives.

use std::{collections::BTreeMap, sync::Arc};

use tina_proto::v1::Completion;
use tina_sampler::Request;

const MAX_COMPLETIONS: usize = 8192;
/// The maximum total number of tokens in unacknowledged completions. Each takes eight bytes with
/// its log-prob.
const MAX_TOKENS: usize = 32 << 20;

/// The completions that the coordinator has requested, keyed by group id and index in the group.
#[derive(Debug, Default)]
pub(crate) struct Samples(BTreeMap<(u64, u32), RequestedSample>);

#[derive(Debug)]
struct RequestedSample {
    request: Arc<Request>,
    /// The connection on which the sample was last requested. Connections to the coordinator are
    /// numbered consecutively.
    epoch: u64,
    /// The finished completion, or `None` while the engine is still sampling it.
    completion: Option<Completion>,
}

/// What the worker must do in response to a sampling request.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct SampleActions {
    /// Finished completions to send again.
    pub(crate) completions: Vec<Completion>,
    /// Running samples of an older request with the same id, which must be cancelled.
    pub(crate) cancelled: Vec<u32>,
    /// Samples to submit to the engine.
    pub(crate) new: Vec<u32>,
}

impl Samples {
    /// Records that these samples were requested on connection number `epoch`.
    pub(crate) fn ask(
        &mut self,
        request: &Arc<Request>,
        indices: &[u32],
        epoch: u64,
    ) -> SampleActions {
        let mut needed = SampleActions::default();
        for &index in indices {
            let name = (request.id, index);
            let known = self.0.get_mut(&name);
            if let Some(known) = known.filter(|known| known.request == *request) {
                known.epoch = epoch;
                needed.completions.extend(known.completion.clone());
                continue;
            }
            let asked = RequestedSample {
                request: Arc::clone(request),
                epoch,
                completion: None,
            };
            let before = self.0.insert(name, asked);
            if before.is_some_and(|before| before.completion.is_none()) {
                needed.cancelled.push(index);
            }
            needed.new.push(index);
        }
        needed
    }

    /// Stores a finished completion of `request` until the coordinator acknowledges it. If too many
    /// are stored, the oldest groups are dropped, and the coordinator will request them again.
    /// Returns how many were dropped.
    pub(crate) fn complete(&mut self, request: &Arc<Request>, completion: Completion) -> usize {
        let name = (request.id, completion.sample_index);
        let asked = self.0.entry(name).or_insert_with(|| RequestedSample {
            request: Arc::clone(request),
            epoch: 0,
            completion: None,
        });
        // The engine may finish a sample before its cancellation arrives. By then the id may belong
        // to another request.
        if asked.request != *request {
            return 0;
        }
        asked.completion = Some(completion);
        let lengths = self.completions().map(|completion| completion.tokens.len());
        let (mut count, mut tokens) = lengths.fold((0, 0), |(n, sum), own| (n + 1, sum + own));
        let is_full = |count, tokens| count > MAX_COMPLETIONS || (tokens > MAX_TOKENS && count > 1);
        if !is_full(count, tokens) {
            return 0;
        }

        let before = count;
        self.0.retain(|_, asked| {
            if is_full(count, tokens)
                && let Some(completion) = &asked.completion
            {
                count -= 1;
                tokens -= completion.tokens.len();
                return false;
            }
            true
        });
        before - count
    }

    /// Forgets samples that have failed.
    pub(crate) fn fail(&mut self, request: &Arc<Request>, indices: &[u32]) {
        self.0.retain(|(_, index), asked| {
            asked.request != *request || asked.completion.is_some() || !indices.contains(index)
        });
    }

    /// Removes samples that the coordinator has saved or cancelled. If `indices` is empty, removes
    /// all samples of group `id`.
    pub(crate) fn forget(&mut self, id: u64, indices: &[u32]) {
        self.0.retain(|(group, index), _| {
            *group != id || !(indices.is_empty() || indices.contains(index))
        });
    }

    /// Forgets running samples that haven't been requested since connection number `epoch` began.
    /// Returns them by group, so that the caller can cancel them.
    pub(crate) fn drop_before(&mut self, epoch: u64) -> BTreeMap<u64, Vec<u32>> {
        let mut dropped = BTreeMap::<u64, Vec<u32>>::new();
        self.0.retain(|(id, index), asked| {
            let is_wanted = asked.epoch >= epoch || asked.completion.is_some();
            if !is_wanted {
                dropped.entry(*id).or_default().push(*index);
            }
            is_wanted
        });
        dropped
    }

    /// The completions that aren't acknowledged.
    pub(crate) fn completions(&self) -> impl Iterator<Item = &Completion> {
        self.0
            .values()
            .filter_map(|asked| asked.completion.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(id: u64, prompt: u32) -> Arc<Request> {
        Arc::new(Request {
            id,
            prompt: vec![prompt],
            ..Request::default()
        })
    }

    fn completion(group_id: u64, sample_index: u32, tokens: usize) -> Completion {
        Completion {
            group_id,
            sample_index,
            tokens: vec![0; tokens],
            ..Completion::default()
        }
    }

    fn complete(samples: &mut Samples, group: u64, index: u32, tokens: usize) -> usize {
        samples.complete(&request(group, 5), completion(group, index, tokens))
    }

    fn names(samples: &Samples) -> Vec<(u64, u32)> {
        let completions = samples.completions();
        completions.map(|c| (c.group_id, c.sample_index)).collect()
    }

    /// Requests the samples `all`, and returns the indices that the engine must start and those
    /// that it must cancel.
    fn ask(samples: &mut Samples, of: &Arc<Request>, all: &[u32], epoch: u64) -> [Vec<u32>; 2] {
        let needed = samples.ask(of, all, epoch);
        [needed.new, needed.cancelled]
    }

    #[test]
    fn a_sample_asked_for_twice_is_sampled_once() {
        let mut samples = Samples::default();
        let first = request(1, 5);
        assert_eq!(ask(&mut samples, &first, &[0, 1], 1), [vec![0, 1], vec![]]);
        let again = request(1, 5);
        assert_eq!(
            ask(&mut samples, &again, &[0, 1, 2, 2], 2),
            [vec![2], vec![]]
        );
        samples.fail(&first, &[1]);
        assert_eq!(ask(&mut samples, &again, &[0, 1, 2], 2), [vec![1], vec![]]);
        samples.complete(&first, completion(1, 2, 3));
        let needed = samples.ask(&again, &[0, 1, 2], 3);
        assert_eq!((needed.new, needed.cancelled), (vec![], vec![]));
        assert_eq!(needed.completions, [completion(1, 2, 3)]);
    }

    #[test]
    fn another_content_under_the_same_name_replaces_the_sample() {
        let mut samples = Samples::default();
        let (old, new) = (request(1, 5), request(1, 6));
        ask(&mut samples, &old, &[0], 1);
        assert_eq!(ask(&mut samples, &new, &[0, 1], 1), [vec![0, 1], vec![0]]);
        // The old request's sample finished before it could be cancelled.
        samples.fail(&old, &[0]);
        samples.complete(&old, completion(1, 0, 3));
        assert_eq!(ask(&mut samples, &new, &[0, 1], 1), [[0_u32; 0], []]);
        assert!(names(&samples).is_empty());
    }

    #[test]
    fn samples_that_are_not_requested_again_are_dropped() {
        let mut samples = Samples::default();
        let request = request(1, 5);
        ask(&mut samples, &request, &[0, 1, 2, 3, 4], 1);
        ask(&mut samples, &request, &[1, 3], 2);
        samples.forget(1, &[3]);
        samples.complete(&request, completion(1, 4, 3));
        assert_eq!(samples.drop_before(2), [(1, vec![0, 2])].into());
        assert_eq!(ask(&mut samples, &request, &[0, 1], 2), [vec![0], vec![]]);
        samples.forget(1, &[]);
        assert!(samples.drop_before(9).is_empty());
    }

    #[test]
    fn completions_stay_until_they_are_acknowledged() {
        let mut samples = Samples::default();
        for (group, index) in [(1, 0), (1, 1), (2, 0)] {
            assert_eq!(complete(&mut samples, group, index, 3), 0);
        }
        samples.forget(1, &[0]);
        samples.forget(9, &[0]);
        assert_eq!(names(&samples), [(1, 1), (2, 0)]);
        samples.forget(1, &[]);
        assert_eq!(names(&samples), [(2, 0)]);
    }

    #[test]
    fn the_oldest_completions_are_evicted_when_the_buffer_is_full() {
        let mut samples = Samples::default();
        for index in 0..MAX_COMPLETIONS as u32 {
            assert_eq!(complete(&mut samples, 1, index, 0), 0);
        }
        assert_eq!(complete(&mut samples, 2, 0, 0), 1);
        assert_eq!(names(&samples)[0], (1, 1));
        let dropped = complete(&mut samples, 3, 0, MAX_TOKENS + 1);
        assert_eq!(dropped, MAX_COMPLETIONS);
        assert_eq!(names(&samples), [(3, 0)]);
    }
}
