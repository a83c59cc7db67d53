//! Property tests that draw templates, placements of the think tags and points of truncation.

use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use tina_base::RoundId;
use tina_chat::KeptMarkers;
use tina_data::ReplyWriter;
use tina_grammar::{Grammar, GrammarCompiler};
use tina_model::ChatMessage;
use tina_prepare::load_config;
use tina_proto::v1::Completion;
use tina_reply::{ParsedReply, ReasoningMode, ThinkTags};
use tina_reward::{
    CompletionTokens, CompletionView, ReferenceAnswer, Verifier, code::code_blocks, task::TaskName,
};
use tina_scoring::{CompletionToScore, Scorer};
use tina_serve::{ChatApi, ChatFormat, ChatRequest};

use super::{
    recipes,
    scripted::{Scripted, TagTokens, Template},
};
use crate::fixtures::Bench;

const BOX: &str = "\\boxed{4}";
const CODE: &str = "```python\nx = 4\n```";
const CALL: &str = "<tool_call>{\"name\": \"add\", \"arguments\": {\"a\": 4}}</tool_call>";
const EXPECTED_CALL: &str = r#"[{"name": "add", "arguments": {"a": 4}}]"#;

#[derive(Debug)]
struct Setting {
    model: Scripted,
    format: ChatFormat,
    prompt: String,
}

impl Setting {
    fn draw(bench: &Bench, rng: &mut ChaCha8Rng) -> Self {
        let templates = [
            Template::Plain,
            Template::Switchable,
            Template::Opened,
            Template::Closed,
        ];
        let model = Scripted {
            template: *templates.choose(rng).unwrap(),
            tags: *ThinkTags::ALL.choose(rng).unwrap(),
            tag_tokens: *[TagTokens::Characters, TagTokens::Added, TagTokens::Special]
                .choose(rng)
                .unwrap(),
        };
        let text = model.write(bench, &[]);
        let prompt = text
            .chat
            .as_ref()
            .unwrap()
            .render(&[ChatMessage::user("?")], true)
            .unwrap();
        let format = ChatFormat {
            reasoning: *[ReasoningMode::Optional, ReasoningMode::Required]
                .choose(rng)
                .unwrap(),
            ..ChatFormat::for_model(text)
        };
        Self {
            model,
            format,
            prompt,
        }
    }

    fn encode(&self, text: &str) -> Vec<u32> {
        self.format.text.tokenizer.encode(text).unwrap()
    }

    /// Draws a completion whose reasoning has a draft of `answer`, and returns it with whether it
    /// gets as far as the answer itself.
    fn draw_completion(&self, answer: &str, rng: &mut ChaCha8Rng) -> (Vec<u32>, bool) {
        let is_required = self.format.reasoning == ReasoningMode::Required;
        let starts_inside = match self.model.template {
            Template::Opened => true,
            Template::Closed => false,
            Template::Plain | Template::Switchable => is_required,
        };
        let has_opening_tag = rng.random_bool(0.6);
        if !has_opening_tag && !starts_inside {
            return (self.encode(answer), true);
        }

        let ThinkTags { open, close } = self.model.tags;
        let space = *["", "\n", "\n\n", " "].choose(rng).unwrap();
        let opening = if has_opening_tag {
            [space, open].concat()
        } else {
            String::new()
        };
        let mut tokens = self.encode(&opening);
        let thought = self.encode(&format!(
            "{space}Maybe\n{answer}\nBut wait.{space}{close}{space}"
        ));
        let is_answered = rng.random_bool(0.4);
        if is_answered {
            tokens.extend(thought);
            tokens.extend(self.encode(answer));
        } else {
            tokens.extend(&thought[..rng.random_range(0..=thought.len())]);
        }
        (tokens, is_answered)
    }

    fn respond(&self, api: ChatApi, mut request: Value, tokens: &[u32]) -> Value {
        request["messages"] = json!([{"role": "user", "content": "?"}]);
        let body = request.as_object().unwrap();
        let tokenizer = &self.format.text.tokenizer;
        let mut request =
            ChatRequest::read(body, &self.format, |text| Ok(self.encode(text))).unwrap();
        request.set_response_api(api, body, tokenizer).unwrap();
        let completion = Completion {
            tokens: tokens.to_vec(),
            ..Completion::default()
        };
        serde_json::from_str(&request.response(0, &completion, tokenizer).unwrap().body).unwrap()
    }

    /// Asks every consumer of this kind of answer whether the completion has it. Rewards,
    /// evaluations and the dashboard share the verifiers.
    fn verdicts(&self, answer: &str, tokens: &[u32]) -> Vec<bool> {
        let text = KeptMarkers::ALL
            .decode(tokens, &self.format.text.tokenizer)
            .unwrap();
        let reply = ParsedReply::new(
            &text,
            &self.prompt,
            self.format.text.tokenizer.reply_format(),
            self.format.reasoning,
        );
        let accepts = |verifier: Verifier, reference| {
            verifier
                .verify(&ReferenceAnswer::read(reference), &reply)
                .outcome
                .is_correct()
                .unwrap()
        };

        let message = self.respond(ChatApi::Messages, json!({}), tokens);
        let blocks = message["content"].as_array().unwrap();
        let served: String = blocks
            .iter()
            .filter_map(|block| block["text"].as_str())
            .collect();
        assert_eq!(
            served,
            reply.answer().unwrap_or_default().trim_start(),
            "{text:?}"
        );

        let mut verdicts = vec![
            served == answer,
            accepts(Verifier::Task(TaskName::Text), answer),
        ];
        match answer {
            BOX => verdicts.extend(
                [Verifier::General, Verifier::Boxed, Verifier::Numeric]
                    .map(|one| accepts(one, "4")),
            ),
            CODE => verdicts.push(!code_blocks(&reply).is_empty()),
            _ => {
                let tools = json!({"tools": [{"type": "function", "function": {"name": "add"}}]});
                let chat = self.respond(ChatApi::Completions, tools, tokens);
                verdicts.push(chat["choices"][0]["finish_reason"] == "tool_calls");
                verdicts.push(accepts(Verifier::ToolCalls, EXPECTED_CALL));
                assert!(!accepts(Verifier::ToolCalls, "No tool fits."), "{text:?}");
            }
        }
        verdicts
    }

    /// Checks that a constraint allows an SFT target, and that the server returns only its answer.
    fn check_constraint(&self, answer: &str, target: &[u32]) {
        let grammar = Grammar::choices(&[answer]).unwrap();
        let compiler = GrammarCompiler::new(&self.format.text);
        compiler
            .allowed(
                &grammar,
                &self.encode(&self.prompt),
                &target[..target.len() - 1],
            )
            .unwrap();
        let chat = self.respond(
            ChatApi::Completions,
            json!({"guided_choice": [answer]}),
            target,
        );
        assert_eq!(chat["choices"][0]["message"]["content"], answer);
    }
}

#[test]
fn all_consumers_agree_on_where_the_reasoning_ends() {
    let bench = Bench::new();
    for seed in 0..60 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let setting = Setting::draw(&bench, &mut rng);
        let model = setting.model;
        for answer in [BOX, CODE, CALL] {
            for _ in 0..6 {
                let (tokens, is_answered) = setting.draw_completion(answer, &mut rng);
                let verdicts = setting.verdicts(answer, &tokens);
                assert!(
                    verdicts.iter().all(|one| *one == is_answered),
                    "seed {seed}, {model:?}: {verdicts:?}"
                );
            }

            let reply = ChatMessage {
                reasoning: rng.random_bool(0.7).then(|| answer.replace('4', "5")),
                ..ChatMessage::assistant(answer)
            };
            let format = ReplyWriter::new(&setting.format.text, setting.format.reasoning);
            let target = format.target_tokens(&setting.prompt, &reply).unwrap();
            assert!(
                !setting.verdicts(answer, &target).contains(&false),
                "seed {seed}, {model:?}"
            );
            // A constraint lets the model open a block only with a token of its own.
            if model.tag_tokens != TagTokens::Characters || model.template == Template::Opened {
                setting.check_constraint(answer, &target);
            }
        }
    }
}

/// Draws a completion, and returns it whole and then without one or both of its tags.
fn draw_omissions(is_opened: bool, rng: &mut ChaCha8Rng) -> [String; 4] {
    let lines = [
        "The answer is 4.",
        BOX,
        "\\boxed{5}",
        "<answer>4</answer>",
        "Step 1: wait",
        "</reflection>",
    ];
    let mut pieces: Vec<&str> = Vec::new();
    for _ in 0..5 {
        pieces.extend([
            *lines.choose(rng).unwrap(),
            *["\n", "\n", " "].choose(rng).unwrap(),
        ]);
    }
    let close = 2 * rng.random_range(1..=5);
    pieces.splice(close..close, ["</think>", "\n"]);
    if !is_opened {
        let open = if rng.random_bool(0.8) { 0 } else { 2 };
        pieces.splice(open..open, ["<think>", "\n"]);
    }
    pieces.truncate(rng.random_range(1..20));

    let whole = pieces.concat();
    let unopened = whole.replace("<think>", "");
    let unclosed = whole.replace("</think>", "");
    let untagged = unopened.replace("</think>", "");
    [whole, unopened, unclosed, untagged]
}

#[tokio::test]
async fn leaving_out_a_tag_never_pays_in_a_recipe() {
    let reference = ReferenceAnswer::read("$4$");
    let mut rng = ChaCha8Rng::seed_from_u64(0);
    let mut penalized = 0;
    for recipe in recipes() {
        let mut config = load_config(&recipe, &[]).unwrap();
        config.fill_token_limits();
        let scorer = Scorer::start(&config, None, None);
        for _ in 0..60 {
            let is_opened = rng.random_bool(0.3);
            let prompt = if is_opened {
                "9 - 5?<think>\n"
            } else {
                "9 - 5?"
            };
            let texts = draw_omissions(is_opened, &mut rng);
            // The variants have equal lengths, because a length reward pays for any token saved.
            let tokens: Vec<u32> = (0..rng.random_range(1..400)).collect();
            let completions = texts.each_ref().map(|text| CompletionToScore {
                view: CompletionView {
                    reply: ParsedReply::new(
                        text,
                        prompt,
                        tina_reply::ReplyFormat::unknown(),
                        config.reasoning_mode(),
                    ),
                    tokens: CompletionTokens::Ids(&tokens),
                    reference: &reference,
                    truncated: false,
                    outcomes: Default::default(),
                },
                example_id: "",
                row: None,
                group: RoundId::eval(0).group(0),
            });

            let mut rewards = scorer.score_all(&completions).await.unwrap();
            scorer.finish(&mut rewards.iter_mut().collect::<Vec<_>>());
            let totals: Vec<f64> = rewards.iter().map(|one| scorer.total(one).reward).collect();
            assert!(
                totals.iter().all(|total| *total <= totals[0]),
                "{recipe:?} {texts:?}: {totals:?}"
            );
            assert!(
                totals[3] <= totals[1].min(totals[2]),
                "{recipe:?} {texts:?}: {totals:?}"
            );
            penalized += usize::from(totals[3] < totals[0]);
        }
    }
    assert!(penalized > 100, "{penalized}");
}
