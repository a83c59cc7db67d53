-- The journal of one run. Blobs of numbers are little-endian: tokens u32, log-probs f32. `sum`: CRC-32
-- over the row's other values.
CREATE TABLE IF NOT EXISTS meta (
    key TEXT PRIMARY KEY,
    value TEXT NOT NULL,
    sum INTEGER NOT NULL
) STRICT;

-- One row a group; purpose is 'train' or 'eval'; of a training group, `step` is the one it trains.
CREATE TABLE IF NOT EXISTS prompts (
    group_id INTEGER PRIMARY KEY,
    purpose TEXT NOT NULL,
    step INTEGER NOT NULL,
    problem TEXT NOT NULL,
    text TEXT NOT NULL,
    gold TEXT NOT NULL,
    tokens BLOB NOT NULL,
    sum INTEGER NOT NULL
) STRICT;

CREATE TABLE IF NOT EXISTS completions (
    group_id INTEGER NOT NULL,
    sample_index INTEGER NOT NULL,
    worker TEXT NOT NULL,
    -- Which policy versions sampled it: [first token u32, step u64, digest 32 bytes] a span.
    versions BLOB NOT NULL,
    tokens BLOB NOT NULL,
    logprobs BLOB NOT NULL,
    finish_reason INTEGER NOT NULL,
    decode_seconds REAL NOT NULL,
    text TEXT NOT NULL,
    reward REAL NOT NULL,
    judged INTEGER NOT NULL,
    correct INTEGER NOT NULL,
    -- {"name": value or null}; null: not judged. {"length", "value"}: waits for the group. {"value", "reason", "usd"}: a
    -- verdict with its reason and price.
    rewards TEXT NOT NULL,
    sum INTEGER NOT NULL,
    PRIMARY KEY (group_id, sample_index)
) STRICT;

-- A row has its results after its tokens and its text, which a query would otherwise have to read.
CREATE INDEX IF NOT EXISTS completion_results ON completions (group_id, judged, correct, reward);

-- What the model read in the episode of an environment, between the tokens that it sampled: a tina.v1.Episode.
CREATE TABLE IF NOT EXISTS episodes (
    group_id INTEGER NOT NULL,
    sample_index INTEGER NOT NULL,
    episode BLOB NOT NULL,
    sum INTEGER NOT NULL,
    PRIMARY KEY (group_id, sample_index)
) STRICT;

-- Log-probs that the learner found otherwise than the sampler: the difference in thousandths of a nat, i16.
CREATE TABLE IF NOT EXISTS apart (
    group_id INTEGER NOT NULL,
    sample_index INTEGER NOT NULL,
    thousandths BLOB NOT NULL,
    sum INTEGER NOT NULL,
    PRIMARY KEY (group_id, sample_index)
) STRICT;

-- Step 0 is the adapter that the run starts from. `record` is a tina.v1.StepRecord.
CREATE TABLE IF NOT EXISTS steps (
    step INTEGER PRIMARY KEY,
    digest BLOB NOT NULL,
    record BLOB,
    sum INTEGER NOT NULL
) STRICT;

-- What a step was trained on. `record` is an UpdateRecord (updates.rs).
CREATE TABLE IF NOT EXISTS updates (
    step INTEGER PRIMARY KEY,
    record BLOB NOT NULL,
    sum INTEGER NOT NULL
) STRICT;

-- `record` is a tina.v1.EvalRecord.
CREATE TABLE IF NOT EXISTS evals (
    step INTEGER PRIMARY KEY,
    accuracy REAL NOT NULL,
    record BLOB NOT NULL,
    sum INTEGER NOT NULL
) STRICT;
