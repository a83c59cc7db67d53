//! `tina reward`: scores completions from standard input with a config's rewards.

use std::{
    collections::{BTreeMap, HashMap},
    io::BufRead as _,
    path::PathBuf,
};

use serde_json::{Map, Value, json};
use tina_base::RoundId;
use tina_config::RunConfig;
use tina_data::PromptRenderer;
use tina_model::{ModelSource, TextModel};
use tina_prepare::load_config;
use tina_reply::{ParsedReply, ReasoningMode, ReplyFormat};
use tina_results::{RewardValue, unscored::find_broken_reward};
use tina_reward::{
    CompletionTokens, CompletionView, OutcomeCache, ReferenceAnswer, Reward, llm_judge::JudgeTask,
};
use tina_scoring::{CompletionToScore, Scorer};

use crate::{Failure, arguments, cpu_threads, lines};

/// Score completions with a config's rewards, without a run: reads JSON lines, prints each reward's
/// value
///
/// Reads one {"completion": "...", "reference": "..."} per line from standard input, where "reference"
/// is the reference answer. Optional fields: "prompt" (the full text), "tokens" (their number, or the
/// token ids), "truncated" (true if it hit the token limit), "row" (the dataset row, for reward
/// programs; default: the whole line), and "group". Lines with the same "group" are completions of
/// one prompt, for rewards that compare them; without it, consecutive lines with the same reference
/// answer and prompt form a group. The lines of `tina run rollouts` work too, but lack the dataset's
/// rows; `tina run rescore` has those.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Config file of the run
    config: PathBuf,
    /// Override a config key: section.key=value, e.g. reward.0.compat=tina
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Allow downloading the tokenizer and chat template of model.source, to count tokens and to find
    /// reasoning and tool calls; those of a local model are always used
    #[arg(long)]
    download: bool,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let mut config = load_config(&args.config, &args.sets)?;
    cpu_threads::follow(&config);
    if config.has_environment() {
        let name = args.config.display();
        return Err(format!(
            "{name} has an [environment], which computes the reward itself; try `tina play {name}`"
        )
        .into());
    }
    arguments::check_rewards(&config, &args.config).await?;
    config.fill_token_limits();
    let scorer = Scorer::start(&config, None, None);
    let model = model_if_at_hand(&config, args.download)?;
    let compares = |reward: &Reward| reward.kind.rule().verifier().is_some();
    let needs_reference = config.reward.iter().any(compares);
    let (mut completions, mut group_of) = (Vec::new(), Vec::new());
    let mut groups = Groups::default();
    for (at, line) in lines::open(None)?.split(b'\n').enumerate() {
        let fail = |error: Failure| format!("line {}: {error}", at + 1);
        let Some(line) = lines::Line::read(&line?).map_err(|error| fail(error.into()))? else {
            continue;
        };
        let line = line.accept_rollout();
        let read = || {
            Ok((
                line.text("group")?,
                InputCompletion::read(&line, needs_reference)?,
            ))
        };
        let (group, mut input) = read().map_err(|error: lines::LineError| fail(error.into()))?;
        count_tokens(&scorer, &config, model.as_ref(), &mut input).map_err(fail)?;
        group_of.push(groups.find(group, &input));
        completions.push(input);
    }
    let reasoning = config.reasoning_mode();
    let format = model.as_ref().map(|model| model.tokenizer.reply_format());
    let with_groups = completions.iter().zip(&group_of);
    let views: Vec<_> = with_groups
        .map(|(input, &group)| input.to_score(group, input.parse(format, reasoning)))
        .collect();
    let mut scores = scorer.score_all(&views).await?;
    check_for_broken_reward(&scores)?;
    let mut members = BTreeMap::<usize, Vec<_>>::new();
    for ((group, input), rewards) in group_of.into_iter().zip(&completions).zip(&mut scores) {
        members.entry(group).or_default().push((input, rewards));
    }
    for group in members.into_values() {
        let (input, mut rewards): (Vec<&InputCompletion>, Vec<_>) = group.into_iter().unzip();
        let replies: Vec<ParsedReply<'_>> = input
            .iter()
            .map(|input| input.parse(format, reasoning))
            .collect();
        let task = JudgeTask {
            prompt: &input[0].prompt,
            reference: input[0].reference.text(),
        };
        scorer.rank(task, &replies, &mut rewards).await?;
        scorer.finish(&mut rewards);
    }
    for rewards in &scores {
        crate::output::write(&format!("{}\n", reply(&scorer, rewards)))?;
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
#[error("reward {name:?} has not scored any completion: {reason}")]
struct BrokenReward {
    name: String,
    reason: String,
}

/// Fails if a reward has errors and no score at all, as a run would.
fn check_for_broken_reward(completions: &[Vec<RewardValue>]) -> Result<(), BrokenReward> {
    match find_broken_reward(completions.iter().flatten()) {
        Some(broken) => Err(BrokenReward {
            name: broken.name.to_string(),
            reason: broken.reason.clone().unwrap_or_default(),
        }),
        None => Ok(()),
    }
}

/// A completion parsed from one input line.
struct InputCompletion {
    text: String,
    tokens: Option<Vec<u32>>,
    /// The token count, if the line gives a number instead of token ids.
    count: Option<usize>,
    reference: ReferenceAnswer,
    prompt: String,
    truncated: bool,
    /// The dataset row as JSON, for reward programs.
    row: String,
}

impl InputCompletion {
    /// Parses an input line. If the line has no `row` field, reward programs receive the whole line
    /// as the dataset row. The reference answer is required only if a reward uses it.
    fn read(line: &lines::Line, needs_reference: bool) -> Result<Self, lines::LineError> {
        let row = match line.get("row") {
            Some(Value::Object(row)) => row,
            _ => &line.0,
        };
        let tokens = line.token_ids("tokens")?;
        Ok(Self {
            text: line.completion()?,
            count: match tokens {
                Some(_) => None,
                None => line.count("tokens")?,
            },
            tokens,
            reference: if needs_reference || line.has_reference() {
                line.reference()?
            } else {
                ReferenceAnswer::default()
            },
            prompt: line.text("prompt")?.unwrap_or_default(),
            truncated: line.flag("truncated")?,
            row: serde_json::to_string(row).unwrap_or_default(),
        })
    }

    fn tokens(&self) -> CompletionTokens<'_> {
        match (&self.tokens, self.count) {
            (Some(ids), _) => CompletionTokens::Ids(ids),
            (None, Some(count)) => CompletionTokens::Count(count),
            (None, None) => CompletionTokens::Unknown,
        }
    }

    /// `format` is that of the config's model, if it is at hand.
    fn parse<'a>(
        &'a self,
        format: Option<&'a ReplyFormat>,
        mode: ReasoningMode,
    ) -> ParsedReply<'a> {
        let format = format.unwrap_or_else(|| ReplyFormat::of_completion(&self.text));
        ParsedReply::new(&self.text, &self.prompt, format, mode)
    }

    /// Returns the completion in the form that reward functions take.
    fn to_score<'a>(&'a self, group: usize, reply: ParsedReply<'a>) -> CompletionToScore<'a> {
        let view = CompletionView {
            reply,
            tokens: self.tokens(),
            reference: &self.reference,
            truncated: self.truncated,
            outcomes: OutcomeCache::default(),
        };
        CompletionToScore {
            view,
            example_id: "",
            row: Some(&self.row),
            group: RoundId::eval(0).group(group as u32),
        }
    }
}

/// Assigns input lines to groups of completions of the same prompt.
#[derive(Default)]
struct Groups {
    count: usize,
    named: HashMap<String, usize>,
    /// The reference answer and prompt of the previous input line, if that line had no `group`
    /// field.
    last: Option<(ReferenceAnswer, String)>,
}

impl Groups {
    /// Returns the index of the group that an input line belongs to. `name` is the line's `group`
    /// field.
    fn find(&mut self, name: Option<String>, input: &InputCompletion) -> usize {
        let like = (input.reference.clone(), input.prompt.clone());
        let group = match name {
            Some(name) => {
                self.last = None;
                *self.named.entry(name).or_insert(self.count)
            }
            None if self.last.as_ref() == Some(&like) => self.count - 1,
            None => {
                self.last = Some(like);
                self.count
            }
        };
        self.count = self.count.max(group + 1);
        group
    }
}

/// Opens the config's model with the run's chat template, if it is on this machine or may be downloaded.
fn model_if_at_hand(config: &RunConfig, download: bool) -> Result<Option<TextModel>, Failure> {
    let source = config.model.source.parse();
    let source = match source {
        Ok(ModelSource::Folder(ref path) | ModelSource::Gguf(ref path)) if path.exists() => source?,
        _ if download => source?,
        _ => return Ok(None),
    };
    let mut model = tina_model::open_text(&source)?;
    if model.chat.is_some() || config.data.chat_template.is_some() {
        PromptRenderer::new(config, &mut model)?;
    }
    Ok(Some(model))
}

/// Tokenizes the completion if a reward needs its tokens and the input line doesn't provide them.
fn count_tokens(
    scorer: &Scorer,
    config: &RunConfig,
    model: Option<&TextModel>,
    input: &mut InputCompletion,
) -> Result<(), Failure> {
    let Some((needs, name)) = scorer.needs() else {
        return Ok(());
    };
    if input.tokens().suffice(needs) {
        return Ok(());
    }
    let Some(model) = model else {
        return Err(format!(
            "reward {name:?} needs the completion's tokens: set \"tokens\" to their number (for \
             repetition_penalty, to their ids), or use --download to count them with the tokenizer of \
             {}",
            config.model.source
        )
        .into());
    };
    input.tokens = Some(model.tokenizer.encode(&input.text)?);
    Ok(())
}

fn reply(scorer: &Scorer, rewards: &[RewardValue]) -> Value {
    let total = scorer.total(rewards);
    let (mut values, mut reasons, mut not_judged) = (Map::new(), Map::new(), Map::new());
    for reward in rewards {
        let name = reward.name.to_string();
        values.insert(name.clone(), reward.value.into());
        match (reward.value, reward.reason.clone()) {
            (Some(_), Some(reason)) => reasons.insert(name, reason.into()),
            (None, Some(reason)) => not_judged.insert(name, reason.into()),
            (_, None) => continue,
        };
    }
    let mut reply = json!({
        "rewards": values,
        "reward": total.reward,
        "judged": total.is_scored,
        "correct": scorer.outcome(rewards).has_correctness().then_some(total.correct),
    });
    for (name, value) in rewards.iter().flat_map(RewardValue::named_metrics) {
        reply["metrics"][name] = value.into();
    }
    for (field, reasons) in [("not_judged", not_judged), ("reasons", reasons)] {
        if !reasons.is_empty() {
            reply[field] = Value::Object(reasons);
        }
    }
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_grouped_by_group_name_or_by_adjacent_equal_references() {
        let mut groups = Groups::default();
        let input = |reference: &str| InputCompletion {
            text: String::new(),
            tokens: None,
            count: None,
            reference: ReferenceAnswer::read(reference),
            prompt: String::new(),
            truncated: false,
            row: String::new(),
        };
        let name = |name: &str| Some(name.to_owned());
        let lines = [
            (None, "1"),
            (None, "1"),
            (None, "2"),
            (name("a"), "2"),
            (None, "2"),
            (name("a"), "3"),
            (None, "1"),
        ];
        let found = lines.map(|(group, reference)| groups.find(group, &input(reference)));
        assert_eq!(found, [0, 0, 1, 2, 3, 2, 4]);
    }
}
