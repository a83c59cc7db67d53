//! A model-based test: seeded sequences of commands and outside changes, on a tiny model. After each,
//! the command has either refused clearly or answered as the adapter that it names, and no run has lost
//! its adapter. A command may only refuse if something that it needs has really changed.
//!
//! `world` has the model and the operations, and `reference` computes the correct answers without
//! Tina's commands. `TINA_SEQUENCES` sets the number of sequences, and `TINA_FIRST_SEED` the first seed.

mod reference;
mod world;

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::atomic::{AtomicU64, Ordering},
    thread,
};

use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

use self::world::{Operation, World};

const OPERATIONS_PER_SEQUENCE: usize = 10;

/// Each operation with its weight.
const OPERATIONS: [(Operation, u32); 16] = [
    (Operation::Train, 1),
    (Operation::Overwrite, 2),
    (Operation::Kill, 1),
    (Operation::Resume, 2),
    (Operation::Fork, 2),
    (Operation::Improve, 1),
    (Operation::Move, 1),
    (Operation::Copy, 1),
    (Operation::EditData, 2),
    (Operation::EditInstruction, 1),
    (Operation::EditChatTemplate, 1),
    (Operation::ReplaceWeights, 2),
    (Operation::Export, 2),
    (Operation::Serve, 4),
    (Operation::Evaluate, 2),
    (Operation::Score, 1),
];

/// Returns the operations up to the one that failed.
fn play(seed: u64) -> Result<(), Vec<(Operation, &'static str)>> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut world = World::new();
    let mut history = Vec::new();
    let mut next = (Operation::Train, "a");
    for _ in 0..=OPERATIONS_PER_SEQUENCE {
        history.push(next);
        if catch_unwind(AssertUnwindSafe(|| world.apply(next.0, next.1))).is_err() {
            return Err(history);
        }
        let (operation, _) = OPERATIONS.choose_weighted(&mut rng, |one| one.1).unwrap();
        next = (*operation, if rng.random_bool(0.8) { "a" } else { "b" });
    }
    Ok(())
}

#[test]
fn every_command_refuses_clearly_or_answers_as_the_adapter_that_it_names() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first: u64 = setting("TINA_FIRST_SEED", 0);
    let end = first + setting("TINA_SEQUENCES", 10);
    let next = AtomicU64::new(first);
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end {
                return;
            }
            if let Err(history) = play(seed) {
                next.store(end, Ordering::Relaxed);
                panic!("sequence {seed} failed at the last of {history:?}");
            }
        }
    };
    // The processes often wait, so more sequences than cores run at once.
    let threads = 2 * thread::available_parallelism().unwrap().get();
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });
}
