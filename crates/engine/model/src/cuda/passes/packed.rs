//! Sequence packing on a GPU: the page tables and attention tiles of a training pass.

use crate::cuda::{
    driver::{Buffer, Gpu},
    ops::packed_attention::PACKED_TILE_ROWS,
    passes::forward::Attended,
    passes::workspace::{Addresses, Step, prefill_tiles},
};
use crate::{
    cuda::passes::mixers::recurrent::{GpuSequenceState, encode_sequence},
    kernels::attention::{Heads, PAGE, Segment},
    packed_rows::PackedRows,
};
use tina_model_files::{Result, config::ModelConfig};

/// The inputs that all kernel launches of a training pass share.
#[derive(Debug)]
pub(crate) struct TrainingPlan {
    /// The launch parameters of the pass, without the addresses of activations.
    pub(crate) step: Step,
    pub(crate) pages: usize,
    pub(crate) attended: Attended,
    /// The number of tokens in the longest sequence.
    pub(crate) longest: usize,
    /// The tile lists for the attention backward kernels, one for keys and one for queries. Each
    /// entry is the list's GPU address and its number of tiles.
    pub(crate) backward_tiles: [(u64, usize); 2],
    _inputs: Buffer<i32>,
    _states: PromptStates,
}

/// The recurrent states of a pass's prompts. All layers reuse the same memory.
#[derive(Debug, Default)]
struct PromptStates {
    /// The GPU memory for the states, or `None` if the model has no recurrent layers.
    memory: Option<Buffer<f32>>,
    /// The sequences, encoded for the recurrent kernels.
    sequences: Vec<i32>,
}

impl PromptStates {
    fn new(gpu: &Gpu, config: &ModelConfig, segments: &[Segment]) -> Result<Self> {
        let Some(net) = &config.recurrent else {
            return Ok(Self::default());
        };
        let own = |segment: &&Segment| segment.prefix.is_empty();
        let prompts = segments.iter().filter(own).count();
        let state = net.state_floats(config.hidden_size);
        let memory = Buffer::new(gpu, prompts * state)?;
        Ok(Self {
            sequences: sequences(segments, |prompt| memory.at(prompt * state)),
            memory: Some(memory),
        })
    }

    /// Returns the address of the states and their size in bytes.
    fn place(&self) -> (u64, usize) {
        let memory = self.memory.as_ref();
        memory.map_or((0, 0), |all| (all.at(0), all.len() * size_of::<f32>()))
    }
}

/// Encodes packed sequences for the recurrent kernels. `state` returns the address of a prompt's
/// state.
fn sequences(segments: &[Segment], state: impl Fn(usize) -> u64) -> Vec<i32> {
    let mut prompts = 0;
    let sequences = segments.iter().flat_map(|segment| {
        let (prompt, count) = segment.prompt().unwrap_or_default();
        prompts += usize::from(count == 0);
        encode_sequence(
            [segment.start, segment.len, prompt, count],
            GpuSequenceState {
                address: state(prompts - 1),
                ..GpuSequenceState::default()
            },
        )
    });
    // An empty entry marks the end of the list.
    sequences
        .chain(encode_sequence([0; 4], GpuSequenceState::default()))
        .collect()
}

/// Uploads several lists in one buffer. Returns the buffer and the address of each list.
fn copy_lists<const N: usize>(gpu: &Gpu, lists: [Vec<i32>; N]) -> Result<(Buffer<i32>, [u64; N])> {
    let mut inputs: Vec<i32> = Vec::new();
    let starts = lists.map(|list| {
        let start = inputs.len();
        inputs.extend(list);
        // Kernels read `int2` values, which must be aligned to 8 bytes.
        inputs.resize(inputs.len().next_multiple_of(2), 0);
        start
    });
    let inputs = Buffer::from_slice(gpu, &inputs)?;
    let starts = starts.map(|start| inputs.at(start));
    Ok((inputs, starts))
}

/// Returns, for each row, the token's position in its sequence and the index of that sequence.
fn positions(rows: &PackedRows) -> Vec<i32> {
    let sequences = rows.segments.iter().enumerate();
    let sequences = sequences.flat_map(|(i, segment)| std::iter::repeat_n(i as i32, segment.len));
    let positions = rows.positions.iter().zip(sequences);
    let positions = positions.flat_map(|(position, sequence)| [*position as i32, sequence]);
    positions.collect()
}

/// The KV page tables of packed sequences. A completion shares the full pages of its prompt, and
/// copies the last, partly filled one.
#[derive(Debug, Default, PartialEq, Eq)]
struct Layout {
    /// The pages of each sequence.
    tables: Vec<Vec<i32>>,
    /// The KV pages to copy, as a flat list of triples: source page, destination page and number of
    /// tokens.
    page_copies: Vec<i32>,
    pages: usize,
}

impl Layout {
    fn new(segments: &[Segment]) -> Self {
        let mut all = Self::default();
        let mut prompt = 0;
        for (sequence, segment) in segments.iter().enumerate() {
            let first = segment.first();
            let mut table = Vec::new();
            if first == 0 {
                prompt = sequence;
            } else {
                let (whole, rest) = (first / PAGE, first % PAGE);
                table.extend_from_slice(&all.tables[prompt][..whole]);
                if rest > 0 {
                    let from = all.tables[prompt][whole];
                    all.page_copies
                        .extend([from, all.pages as i32, rest as i32]);
                }
            }
            while table.len() * PAGE < first + segment.len {
                table.push(all.pages as i32);
                all.pages += 1;
            }
            all.tables.push(table);
        }
        all
    }
}

/// Divides the sequences into tiles for the attention forward kernel.
fn tiles(segments: &[Segment], heads: Heads) -> Vec<i32> {
    let sequences = segments.iter().map(|s| [s.start, s.len, s.first()]);
    prefill_tiles(sequences, heads)
}

/// Builds two lists of tiles for the attention backward kernels (`PackedTile` in `packed_tile.cuh`),
/// one for keys and one for queries. The slowest tiles come first.
fn backward_tiles(segments: &[Segment]) -> [Vec<[usize; 6]>; 2] {
    let [mut keys, mut queries] = [const { Vec::new() }; 2];
    for (i, segment) in segments.iter().enumerate() {
        let (start, end) = (segment.start, segment.start + segment.len);
        // The completions of a prompt follow it in the batch, and attend to its keys.
        let own = Some((start, segment.len));
        let completions = segments[i + 1..].iter().take_while(|s| s.prompt() == own);
        let seen = completions.last().map_or(end, |last| last.start + last.len);
        let (prompt, len) = segment.prompt().unwrap_or_default();
        for first in (start..end).step_by(PACKED_TILE_ROWS) {
            let count = PACKED_TILE_ROWS.min(end - first);
            keys.push([first, count, first, 0, seen - first, 0]);
            queries.push([first, count, prompt, start, len, first + count - start]);
        }
    }
    let mut both = [keys, queries];
    for tiles in &mut both {
        tiles.sort_by_key(|[.., a, b]| std::cmp::Reverse(a + b));
    }
    both
}

/// Each token of a training pass attends to itself and to all tokens before it.
fn attended_keys(rows: &PackedRows) -> Attended {
    let keys = rows.positions.iter().map(|position| *position as usize + 1);
    Attended {
        prefill: keys.sum(),
        decoding: 0,
    }
}

impl TrainingPlan {
    pub(crate) fn new(gpu: &Gpu, config: &ModelConfig, rows: &PackedRows) -> Result<Self> {
        let (segments, heads) = (&rows.segments, config.shape_of_heads());
        let mut states = PromptStates::new(gpu, config, segments)?;
        let layout = Layout::new(segments);
        let table = layout.tables.iter().map(Vec::len).max().unwrap_or(0);
        let longest = rows.positions.iter().max().map_or(0, |last| last + 1) as usize;
        let tiles = tiles(segments, heads);
        let tile_count = tiles.len() / 2;
        let tables = layout.tables.iter().flat_map(|own| {
            let free = std::iter::repeat_n(0, table - own.len());
            own.iter().copied().chain(free)
        });
        let backward_tiles = backward_tiles(segments);
        let words = |tiles: &Vec<[usize; 6]>| tiles.iter().flatten().map(|x| *x as i32).collect();
        let lists: [Vec<i32>; 8] = [
            positions(rows),
            tiles,
            rows.tokens.iter().map(|token| *token as i32).collect(),
            tables.collect(),
            layout.page_copies,
            words(&backward_tiles[0]),
            words(&backward_tiles[1]),
            std::mem::take(&mut states.sequences),
        ];
        let page_copies = lists[4].len() / 3;
        let (inputs, starts) = copy_lists(gpu, lists)?;
        let [
            positions,
            tiles,
            tokens,
            tables,
            copy_list,
            keys,
            queries,
            sequences,
        ] = starts;
        Ok(Self {
            step: Step {
                rows: rows.len(),
                tiles: tile_count,
                max_pages: table,
                page_copies,
                query_tiles: backward_tiles[1].len(),
                sequences: config.recurrent.as_ref().map_or(0, |_| segments.len()),
                prompt_states: states.place(),
                at: Addresses {
                    sequences,
                    positions,
                    tiles,
                    tokens,
                    tables,
                    page_copies: copy_list,
                    query_tiles: queries,
                    ..Addresses::default()
                },
                ..Step::default()
            },
            pages: layout.pages,
            attended: attended_keys(rows),
            longest,
            backward_tiles: [
                (keys, backward_tiles[0].len()),
                (queries, backward_tiles[1].len()),
            ],
            _inputs: inputs,
            _states: states,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Packs a prompt of 20 tokens with completions of 30 and 4 tokens, and a separate sequence of
    /// 3 tokens.
    fn segments() -> Vec<Segment> {
        let mut rows = PackedRows::new();
        rows.push_group(&[1; 20], &[&[2; 31], &[3; 5]]);
        rows.push_sequence(&[4; 3]);
        rows.segments
    }

    #[test]
    fn completions_share_the_pages_of_their_prompt() {
        let layout = Layout::new(&segments());
        let tables = vec![vec![0, 1], vec![0, 2, 3, 4], vec![0, 5], vec![6]];
        assert_eq!(layout.tables, tables);
        assert_eq!(layout.page_copies, [1, 2, 4, 1, 5, 4]);
        assert_eq!(layout.pages, 7);
    }

    #[test]
    fn tiles_with_most_keys_come_first() {
        let heads = Heads {
            queries: 32,
            keys: 2,
            width: 64,
        };
        let tiles = tiles(&segments(), heads);
        assert_eq!(tiles[..8], [44, 6, 36, 8, 28, 8, 20, 8]);
        assert_eq!(tiles.len(), 2 * 9);
    }

    #[test]
    fn a_prompts_keys_are_seen_by_its_completions() {
        let [keys, queries] = backward_tiles(&segments());
        assert_eq!(keys[0], [0, 20, 0, 0, 54, 0]);
        assert!(keys.contains(&[50, 4, 50, 0, 4, 0]) && keys.contains(&[54, 3, 54, 0, 3, 0]));
        assert_eq!(queries[0], [20, 30, 0, 20, 20, 30]);
    }
}
