//! Runs the background work of steps and evaluations, such as scoring and episodes, so that it can be
//! cancelled with its round.

use std::collections::BTreeMap;

use tina_base::{RoundId, threads};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

#[derive(Default)]
pub(super) struct RoundTasks {
    tokens: BTreeMap<RoundId, CancellationToken>,
    /// Each running task holds a receiver.
    running: watch::Sender<()>,
}

impl RoundTasks {
    /// Cancelling the round drops `task`, which withdraws its requests from programs, judges and sandboxes.
    pub(super) fn spawn(
        &mut self,
        round: RoundId,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let token = self.token(round);
        let running = self.running.subscribe();
        threads::spawn(async move {
            token.run_until_cancelled(task).await;
            drop(running);
        });
    }

    /// This is for work that can't be dropped at any point, and so checks the token itself.
    pub(super) fn token(&mut self, round: RoundId) -> CancellationToken {
        self.tokens.entry(round).or_default().clone()
    }

    /// A round that opens again after a rollback gets a new token.
    pub(super) fn cancel_from(&mut self, first: RoundId) {
        for token in self.tokens.split_off(&first).into_values() {
            token.cancel();
        }
    }

    /// The future completes when none of the present tasks can send a result any more.
    pub(super) fn cancel_all(&mut self) -> impl Future<Output = ()> + use<> {
        self.cancel_from(RoundId::eval(0));
        let running = std::mem::take(&mut self.running);
        async move { running.closed().await }
    }

    /// Forgets rounds that are finished.
    pub(super) fn forget_before(&mut self, round: RoundId) {
        self.tokens = self.tokens.split_off(&round);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    /// The task replies once it gets the returned signal. If it is cancelled, the reply is an error.
    fn start(
        tasks: &mut RoundTasks,
        round: RoundId,
    ) -> (oneshot::Sender<()>, oneshot::Receiver<()>) {
        let (signal, signalled) = oneshot::channel();
        let (reply, replied) = oneshot::channel();
        tasks.spawn(round, async move {
            let _ = signalled.await;
            let _ = reply.send(());
        });
        (signal, replied)
    }

    #[tokio::test]
    async fn only_later_rounds_are_cancelled_and_they_can_open_again() {
        let mut tasks = RoundTasks::default();
        let evaluation = start(&mut tasks, RoundId::eval(1));
        let (_signal, dropped) = start(&mut tasks, RoundId::train(2));
        tasks.cancel_from(RoundId::train(2));
        let repeated = start(&mut tasks, RoundId::train(2));

        assert!(dropped.await.is_err());
        for (signal, replied) in [evaluation, repeated] {
            signal.send(()).unwrap();
            replied.await.unwrap();
        }
    }
}
