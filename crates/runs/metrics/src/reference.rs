//! Writes `docs/metrics.md` from the declarations. To update the page:
//!
//!     TINA_WRITE_REFERENCE=1 cargo test -p tina-metrics reference

mod breakdowns;

use std::{env, fs};

use tina_proto::v1;

use self::breakdowns::{BREAKDOWNS, Breakdown};
use crate::{Metric, Section, StepRecord, json};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/metrics.md");

const SECTIONS: [(Section, &str); 8] = [
    (Section::Rewards, "Rewards and learning signal"),
    (Section::Completions, "Completions"),
    (Section::Loss, "Loss and optimiser"),
    (Section::Divergence, "Entropy and KL divergence"),
    (Section::OffPolicy, "Clipping and off-policy training"),
    (Section::Evaluation, "Held-out evaluation"),
    (Section::Time, "Time and throughput"),
    (Section::Resources, "Tokens, memory and cost"),
];

fn page() -> String {
    let mut blocks = vec![
        include_str!("reference/introduction.md.in")
            .trim()
            .to_owned(),
    ];
    for (section, title) in SECTIONS {
        blocks.push(format!("## {title}"));
        for metric in Metric::ALL {
            let declaration = metric.declaration();
            if declaration.section == section && declaration.listed_with.is_none() {
                blocks.push(metric_entry(metric));
            }
        }
        let own = BREAKDOWNS.iter().filter(|one| one.section == section);
        blocks.extend(own.map(breakdown_entry));
    }
    blocks.join("\n\n") + "\n"
}

/// Describes a metric, and those that are listed with it.
fn metric_entry(first: Metric) -> String {
    let mut metrics = vec![first];
    let all = Metric::ALL.into_iter();
    metrics.extend(all.filter(|other| other.declaration().listed_with == Some(first)));

    let mut descriptions = Vec::new();
    let mut places = Vec::new();
    for metric in &metrics {
        let description = metric.declaration().description.trim();
        if metrics.len() == 1 {
            descriptions.push(description.to_owned());
        } else {
            descriptions.push(format!("`{}`: {description}", metric.name()));
        }
        places.push(shown_as(*metric));
    }

    let names = Vec::from_iter(metrics.iter().map(|metric| metric.name()));
    let mut points = Vec::new();
    let declaration = first.declaration();
    points.extend(declaration.healthy.map(|text| point("Healthy", text)));
    points.extend(declaration.otherwise.map(|text| point("Otherwise", text)));
    points.push(point("Shown in", &format!("{}.", places.join("; "))));
    let blocks = [
        heading(&names),
        descriptions.join("\n\n"),
        points.join("\n"),
    ];
    blocks.join("\n\n")
}

fn shown_as(metric: Metric) -> String {
    let declaration = metric.declaration();
    let mut places = Vec::new();
    places.extend(declaration.log.map(|label| format!("the log (`{label}`)")));
    if let Some(title) = declaration.title {
        places.push(format!("the dashboard ({title})"));
    }
    places.push(format!("trackers (`{}`)", metric.tracker_name()));
    places.push(format!("Prometheus (`tina_{}`)", metric.prometheus_name()));
    places.join(", ")
}

fn breakdown_entry(breakdown: &Breakdown) -> String {
    let points = [
        point("Healthy", breakdown.healthy),
        point("Otherwise", breakdown.otherwise),
        point("Shown in", breakdown.shown_in),
    ];
    let blocks = [
        heading(breakdown.names),
        breakdown.description.to_owned(),
        points.join("\n"),
    ];
    blocks.join("\n\n")
}

fn heading(names: &[&str]) -> String {
    format!("### `{}`", names.join("`, `"))
}

fn point(label: &str, text: &str) -> String {
    format!("- **{label}:** {text}")
}

#[test]
fn the_page_is_what_the_declarations_give() {
    let page = page();
    for metric in Metric::ALL {
        let tag = format!("(`{}`)", metric.tracker_name());
        assert!(page.contains(&tag), "{metric:?} has no entry");
    }

    if env::var_os("TINA_WRITE_REFERENCE").is_some() {
        fs::write(PAGE, &page).unwrap();
    }
    assert!(
        fs::read_to_string(PAGE).unwrap() == page,
        "docs/metrics.md is outdated: TINA_WRITE_REFERENCE=1 cargo test -p tina-metrics reference"
    );
}

#[test]
fn every_field_in_json_is_described() {
    // These identify a record, contain other fields, or are described in the introduction.
    let mut known = vec!["step", "version", "learner", "evals.step"];
    known.extend(["precedes_change", "evals.superseded"]);
    known.extend(Metric::ALL.map(Metric::name));
    known.extend(BREAKDOWNS.iter().flat_map(|breakdown| breakdown.names));

    let step = json::step(&StepRecord::default());
    let eval = json::eval(&v1::EvalRecord::default());
    for (prefix, object) in [
        ("", &step),
        ("learner.", &step["learner"]),
        ("evals.", &eval),
    ] {
        for field in object.as_object().unwrap().keys() {
            let name = format!("{prefix}{field}");
            assert!(known.contains(&&*name), "declare {name}");
        }
    }
}
