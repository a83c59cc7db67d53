//! Exposes the connected ranks to a training step, which assigns jobs and receives their events.

use std::{fmt, sync::mpsc::Receiver, time::Duration};

use tina_trainer::ranks::{RankAdapter, RankEvent, RankId, RankJob, RankPool};
use tonic::Status;
use tracing::warn;

use super::{
    super::messages::{SentAdapter, SentWeights},
    RankIdentity, RankServer, send_job,
};

pub(crate) struct ConnectedRanks {
    pub(in crate::ranks) server: RankServer,
    pub(in crate::ranks) events: Receiver<RankEvent>,
    pub(in crate::ranks) rank_timeout: Duration,
    /// The model and numerics of rank 0. Ranks that differ are rejected.
    pub(crate) own: RankIdentity,
}

impl fmt::Debug for ConnectedRanks {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("ConnectedRanks").finish_non_exhaustive()
    }
}

impl RankPool for ConnectedRanks {
    fn idle(&mut self) -> Vec<RankId> {
        // No rank has a job now, so any queued events come from ranks that were lost or dismissed.
        while self.events.try_recv().is_ok() {}
        let mut members = self.server.members();
        members.by_id.retain(|_, member| {
            let ready = member.ready.as_ref();
            let Some(why) = ready.and_then(|theirs| self.own.incompatibility(theirs)) else {
                return true;
            };
            warn!(rank = member.name, why, "rejecting a rank");
            member.end(Status::failed_precondition(why));
            false
        });
        let ready = (members.by_id.iter()).filter(|(_, member)| member.ready.is_some());
        ready.map(|(rank, _)| *rank).collect()
    }

    fn assign(&mut self, rank: RankId, adapter: Option<&RankAdapter>, job: &RankJob) {
        let mut members = self.server.members();
        // If the rank has disconnected in the meantime, an event reports that.
        let Some(member) = members.by_id.get_mut(&rank) else {
            return;
        };
        member.sums_due = job.nodes.len();
        member.job_by_digest = None;

        let mut sent = None;
        if let Some(adapter) = adapter
            && !member.has(adapter)
        {
            member.adapters.insert(adapter.role, adapter.file.clone());
            let mut weights = SentWeights::File(&adapter.file);
            if let Some(digest) = adapter.digest {
                weights = SentWeights::Digest(digest);
                member.job_by_digest = Some((job.clone(), adapter.clone()));
            }
            sent = Some(SentAdapter::new(adapter.adapter.config(), weights));
        }
        send_job(&member.commands, job, sent);
    }

    fn next_event(&mut self, wait: Duration) -> Option<RankEvent> {
        self.events.recv_timeout(wait).ok()
    }

    fn dismiss(&mut self, rank: RankId, why: &str) {
        self.server.lose(rank, why);
    }

    fn rank_timeout(&self) -> Duration {
        self.rank_timeout
    }
}
