use tina_base::{GroupId, RoundId};
use tina_proto::v1;
use tina_reply::ParsedReply;
use tina_results::RewardValue;
use tina_reward::{CompletionTokens, CompletionView, OutcomeCache, ReferenceAnswer};

use super::*;

/// Creates a scorer from `[[reward]]` tables in TOML.
fn scorer(rewards: &str) -> Scorer {
    let text = format!(
        "[run]\nname = \"n\"\n[model]\nsource = \"hf:o/n\"\n[data]\nsource = \"p.jsonl\"\n{rewards}"
    );
    let config = tina_run::open::parse_config(&text, "c.toml", Path::new("/"), &[]).expect("valid");
    Scorer::start(&config, None, None)
}

/// Creates a view of a completion that is `tokens` long.
fn view<'a>(text: &'a str, reference: &'a ReferenceAnswer, tokens: usize) -> CompletionToScore<'a> {
    let view = CompletionView {
        reply: ParsedReply::without_template(text, ""),
        tokens: CompletionTokens::Count(tokens),
        reference,
        truncated: false,
        outcomes: OutcomeCache::default(),
    };
    CompletionToScore {
        view,
        example_id: "",
        row: None,
        group: RoundId::train(1).group(0),
    }
}

fn reasons(rewards: &[RewardValue]) -> usize {
    rewards
        .iter()
        .filter(|reward| reward.reason.is_some())
        .count()
}

const LENGTH: &str = "
    [[reward]]
    kind = \"numeric\"
    weight = 2.0
    [[reward]]
    kind = \"length\"
    verifier = \"numeric\"
";

/// Creates a one-token, on-policy completion at position `index` of a group.
fn completion(group: GroupId, index: u32) -> tina_results::Completion {
    let version = v1::PolicyVersion::new(group.round().base_step(), [0; 32]);
    tina_results::Completion::new(v1::Completion {
        group_id: group.to_wire(),
        sample_index: index,
        tokens: vec![1],
        logprobs: vec![-0.5],
        finish_reason: v1::FinishReason::Stop.into(),
        versions: vec![v1::VersionSpan {
            start: 0,
            version: Some(version),
        }],
        decode_seconds: 0.1,
        ..Default::default()
    })
    .expect("its parts fit")
}

#[test]
fn a_group_is_finished_when_it_is_complete_and_only_once() {
    let scorer = scorer(LENGTH);
    let judge = |text, reference, tokens| {
        scorer.score_builtin(&view(text, &ReferenceAnswer::read(reference), tokens))
    };
    let judged = [
        judge("so 7", "7", 10),
        judge("so 7 at last", "7", 30),
        judge("so 8", "7", 20),
        judge("so 7", "some", 99),
    ];
    assert!(judged[0][1].share.is_some() && judged[0][1].value.is_none());
    assert_eq!(reasons(&judged[3]), 2);
    let scored = |(index, rewards)| {
        let mut one = completion(RoundId::train(1).group(0), index);
        one.rewards = rewards;
        scorer.set_total(&mut one);
        Arc::new(one)
    };
    let group = (0..).zip(judged).map(scored).collect();
    let (groups, changed) = scorer.finish_round(vec![group]);
    let values: Vec<_> = groups[0].iter().map(|one| one.rewards[1].value).collect();
    assert_eq!(values, [Some(0.5), Some(-0.5), Some(0.0), None]);
    let sums: Vec<_> = groups[0]
        .iter()
        .map(|one| (one.reward, one.is_scored, one.correct))
        .collect();
    assert_eq!(
        sums,
        [
            (2.5, true, true),
            (1.5, true, true),
            (0.0, true, false),
            (0.0, false, false)
        ]
    );
    assert_eq!(changed.len(), 4);
    let (again, changed) = scorer.finish_round(groups.clone());
    assert_eq!((again, changed.len()), (groups, 0));
}

#[test]
fn unscored_rewards_are_skipped_or_zero_as_configured() {
    let one = |more: &str| {
        let scorer = scorer(&format!(
            "[[reward]]\nkind = \"regex\"\npattern = \"a\"\n{more}"
        ));
        let rewards = scorer.score_builtin(&view("a", &ReferenceAnswer::read("gold"), 1));
        (scorer.total(&rewards), reasons(&rewards))
    };
    let numeric = "[[reward]]\nkind = \"numeric\"\n";
    let total = |is_scored| RewardTotal {
        reward: 1.0,
        is_scored,
        correct: false,
    };
    assert_eq!(one(numeric), (total(false), 1));
    assert_eq!(
        one(&format!("{numeric}unscored = \"zero\"")),
        (total(true), 1)
    );
    assert_eq!(one(&format!("{numeric}weight = 0.0")), (total(true), 1));
    assert_eq!(
        one(&format!("{numeric}unscored = \"omit\"")),
        (total(true), 1)
    );
}

#[test]
fn a_completion_whose_rewards_are_all_omitted_is_unscored() {
    let scorer = scorer("[[reward]]\nkind = \"numeric\"\nunscored = \"omit\"");
    let rewards = scorer.score_builtin(&view("7", &ReferenceAnswer::read("gold"), 1));
    assert!(!scorer.total(&rewards).is_scored);
}

#[tokio::test]
async fn external_and_built_in_rewards_score_the_same_completion() {
    let scorer = scorer(
        "[[reward]]\nkind = \"numeric\"\n[[reward]]\nkind = \"external\"\ncommand = [\"sh\", \"-c\", \
         \"while read -r line; do id=${line##*'\\\"id\\\":'}; echo '{\\\"reward\\\":0.25,\\\"id\\\":'${id%\\\\}}'}'; done\"]",
    );
    let reference = ReferenceAnswer::read("7");
    let completions = ["so 7", "so 8"].map(|text| view(text, &reference, 3));
    let judged = scorer.score_all(&completions).await.expect("judged");
    let values: Vec<Vec<_>> = judged
        .iter()
        .map(|rewards| rewards.iter().map(|reward| reward.value).collect())
        .collect();
    assert_eq!(values, [[Some(1.0), Some(0.25)], [Some(0.0), Some(0.25)]]);
}
