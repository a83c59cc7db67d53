//! Tests an engine that pauses for the updates of a colocated learner.

use tokio::sync::watch;

use super::*;
use crate::{EngineCommand, EngineThread};

#[tokio::test]
async fn a_paused_engine_loads_adapters_and_goes_on_with_its_kv_cache() {
    let decoder = decoder();
    let keep = || EngineOptions {
        swap: AdapterSwap::Keep,
        ..options(4)
    };
    let started = || {
        let mut fixture = EngineFixture::with(&decoder, keep());
        fixture.sample_of(1, 9, &[0]);
        (0..3).for_each(|_| fixture.step());
        fixture
    };

    let mut unpaused = started();
    unpaused.engine.load_adapter(adapter(2, -0.1));
    unpaused.finish();
    let Some(Event::Completed { completion, .. }) = unpaused.events.pop() else {
        panic!("{:?}", unpaused.events);
    };
    assert_eq!(completion.versions.len(), 2);

    let (updates, pauses) = watch::channel(1);
    let mut thread = EngineThread::start_with_pauses(started().engine, pauses).unwrap();
    let passes = thread.gauges().passes.load(Ordering::Relaxed);
    thread.send(EngineCommand::LoadAdapter(Box::new(adapter(2, -0.1))));
    let loaded = thread.event().await;
    assert!(
        matches!(loaded, Some(Event::AdapterLoaded { .. })),
        "{loaded:?}"
    );
    assert_eq!(thread.gauges().passes.load(Ordering::Relaxed), passes);

    updates.send_replace(0);
    let Some(Event::Completed {
        completion: resumed,
        ..
    }) = thread.event().await
    else {
        panic!("the sample didn't finish");
    };
    assert_eq!(resumed.versions, completion.versions);
    assert_eq!(resumed.logprobs, completion.logprobs);
    let prefilled = |gauges: &Gauges| gauges.prompt_tokens.load(Ordering::Relaxed);
    assert_eq!(
        prefilled(thread.gauges()),
        prefilled(&unpaused.engine.gauges())
    );
}
