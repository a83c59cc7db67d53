//! Divides this machine's CPU threads among the local processes that are computing.
//!
//! The shares follow the scheduler, so one rule covers synchronous and pipelined training, SFT,
//! evaluations and scaling. The supervisor writes each new share to the process's standard input.
//! A share can change between any two parallel loops, so no result of Tina's kernels may depend on it.

use tina_base::device::DeviceName;
use tina_model::kernels::thread_pool::{ThreadCount, ThreadSource};
use tina_scheduler::Scheduler;
use tokio::sync::watch;

use crate::supervise::ProcessSpec;

/// What a local process does for the run.
pub(super) struct Duties {
    pub(super) device: DeviceName,
    /// Whether it is the learner or one of its ranks.
    pub(super) trains: bool,
    /// The id of its rollout worker.
    pub(super) worker: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Activity {
    Computing,
    Idle,
}

impl Duties {
    fn activity(&self, scheduler: &Scheduler) -> Activity {
        let is_training = self.trains && scheduler.is_learner_computing();
        let worker = self.worker.as_deref();
        if is_training || worker.is_some_and(|id| scheduler.is_worker_computing(id)) {
            return Activity::Computing;
        }
        Activity::Idle
    }
}

struct CpuProcess {
    duties: Duties,
    share: watch::Sender<usize>,
}

pub(super) struct ThreadShares {
    total: ThreadCount,
    processes: Vec<CpuProcess>,
}

impl ThreadShares {
    pub(super) fn new(total: ThreadCount) -> Self {
        Self {
            total,
            processes: Vec::new(),
        }
    }

    /// Tells a process about the run's threads, and gives it shares for as long as it is supervised.
    pub(super) fn add(&mut self, process: &mut ProcessSpec, duties: Duties) {
        // The variable holds for each process, which inherits it.
        if self.total.source == ThreadSource::Environment {
            return;
        }

        let threads = self.total.threads;
        process.args.push(format!("--shared-threads={threads}"));
        if !duties.device.is_gpu() {
            let (share, receiver) = watch::channel(threads);
            process.thread_share = Some(receiver);
            self.processes.push(CpuProcess { duties, share });
        }
    }

    /// Sends the shares that have changed.
    pub(super) fn update(&mut self, scheduler: &Scheduler) {
        self.processes.retain(|process| !process.share.is_closed());
        let processes = self.processes.iter();
        let activities = Vec::from_iter(processes.map(|one| one.duties.activity(scheduler)));

        let shares = divide(self.total.threads, &activities);
        for (process, share) in self.processes.iter().zip(shares) {
            if *process.share.borrow() != share {
                process.share.send_replace(share);
            }
        }
    }
}

/// Returns the number of threads of each process. Those that compute get equal shares, and at least
/// one thread. An idle one gets what it could use if it were the next to begin.
fn divide(threads: usize, activities: &[Activity]) -> Vec<usize> {
    let computing = activities.iter().filter(|one| **one == Activity::Computing);
    let computing = computing.count();

    let mut shares = Vec::new();
    let (mut threads_left, mut processes_left) = (threads, computing);
    for activity in activities {
        let mut share = threads / (computing + 1);
        if *activity == Activity::Computing {
            share = threads_left.div_ceil(processes_left);
            threads_left -= share;
            processes_left -= 1;
        }
        shares.push(share.max(1));
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::{
        Activity::{Computing, Idle},
        *,
    };

    #[test]
    fn a_process_that_computes_alone_gets_all_threads() {
        assert_eq!(divide(16, &[Computing]), [16]);
        assert_eq!(divide(16, &[Idle, Computing, Idle]), [8, 16, 8]);
        assert_eq!(divide(16, &[Idle, Idle]), [16, 16]);
    }

    #[test]
    fn processes_that_compute_together_share_the_threads() {
        assert_eq!(divide(16, &[Idle, Computing, Computing]), [5, 8, 8]);
        assert_eq!(divide(8, &[Computing; 3]), [3, 3, 2]);
        assert_eq!(divide(2, &[Computing, Computing, Idle, Computing]), [1; 4]);
    }

    #[test]
    fn no_thread_is_left_over_and_shares_differ_by_at_most_one() {
        for threads in 1..=70 {
            for processes in 1..=12 {
                let shares = divide(threads, &vec![Computing; processes]);
                assert_eq!(shares.iter().sum::<usize>(), threads.max(processes));
                let fewest = (threads / processes).max(1);
                assert!(shares.iter().all(|share| share.abs_diff(fewest) <= 1));
            }
        }
    }
}
