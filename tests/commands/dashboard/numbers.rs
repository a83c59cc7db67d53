//! Compares the numbers in the dashboard with the JSON of `tina status`, `tina run rollouts` and `tina sweep`.

use std::fs;

use serde_json::{Value, json};

use super::browser_at;
use crate::fixtures::{Bench, Server, chromium::Browser};

/// About half of all completions are correct, so the metrics differ from step to step.
const REWARD: &str = r#"
import json, sys, zlib
for line in sys.stdin:
    request = json.loads(line)
    text = request["prompt"] + request["completion"]
    print(json.dumps({"id": request["id"], "reward": int(zlib.crc32(text.encode()) % 2 == 0)}), flush=True)
"#;

const SETTINGS: &str = "--set reward=[{kind='external',command=['python3','reward.py']}] --set run.steps=12 \
                        --set sft.steps=5 --set eval.every=4 --set data.held_out=8 --set eval.examples=8 \
                        --set sampling.max_tokens=16 --set algorithm.prompts_per_step=3 \
                        --set algorithm.completions_per_prompt=4";

/// Points at each step of each chart, and returns the chart's field and unit with all that it has said.
const READ_CHARTS: &str = "Array.fromAsync(document.querySelectorAll('.chart'), async ({ chart }) => {
    chart.draw();
    // uPlot sets its scales in a microtask.
    await null;
    const said = () => [chart.box.querySelector('output').value, chart.box.querySelector('.reading small').textContent];
    const readings = [said()];
    for (const step of chart.plot.data[0]) {
      chart.plot.setCursor({ left: chart.plot.valToPos(step, 'x'), top: 10 });
      readings.push(said());
    }
    return { field: chart.metric.field, unit: chart.metric.unit, readings };
  })";

fn texts(browser: &mut Browser, selector: &str) -> Vec<String> {
    browser.wait(&format!("document.querySelector('{selector}')"));
    let script =
        format!("[...document.querySelectorAll('{selector}')].map((one) => one.textContent)");
    serde_json::from_value(browser.eval(&script)).unwrap()
}

fn table(browser: &mut Browser, selector: &str) -> Vec<Vec<String>> {
    browser.wait(&format!("document.querySelector('{selector} td')"));
    let script = format!(
        "[...document.querySelectorAll('{selector} tr:has(td)')].map((row) => [...row.cells].map((cell) => cell.innerText.trim()))"
    );
    serde_json::from_value(browser.eval(&script)).unwrap()
}

fn numbers(text: &str) -> Vec<f64> {
    let words = text.split([' ', '(', ')', ';', ':', '$']);
    let words = words.map(|word| word.replace(',', ""));
    words.filter_map(|word| word.parse().ok()).collect()
}

/// Asserts that a text has exactly these numbers, to three digits or to within `rounding`.
#[track_caller]
fn assert_numbers(text: &str, expected: &[f64], rounding: f64) {
    let is_close =
        |(shown, exact): (&f64, &f64)| (shown - exact).abs() <= rounding + 0.005 * exact.abs();
    let shown = numbers(text);
    let are_equal = shown.len() == expected.len() && shown.iter().zip(expected).all(is_close);
    assert!(are_equal, "{text:?} should have {expected:?}");
}

fn number(value: &Value) -> f64 {
    let number = value.as_f64().or(value.as_bool().map(f64::from));
    number.unwrap_or_else(|| panic!("{value} is no number"))
}

fn percent(value: &Value) -> f64 {
    100.0 * number(value)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap()
}

fn record(records: &Value, step: f64) -> &Value {
    let found = list(records)
        .iter()
        .find(|one| number(&one["step"]) == step);
    found.unwrap_or_else(|| panic!("there is no step {step}"))
}

/// Reads a field such as `learner.loss` or `rewards[format].mean`.
fn field<'a>(record: &'a Value, path: &str) -> &'a Value {
    let keys = path.split(['.', '[', ']']).filter(|key| !key.is_empty());
    keys.fold(record, |value, key| match value.as_array() {
        Some(items) => {
            let is_named = |item: &&Value| {
                let mut values = item
                    .as_object()
                    .into_iter()
                    .flat_map(|fields| fields.values());
                item["k"].as_u64().is_some_and(|k| Ok(k) == key.parse())
                    || values.any(|value| value == key)
            };
            let named = items.iter().find(is_named);
            named.unwrap_or_else(|| &items[key.parse::<usize>().unwrap()])
        }
        None => &value[key],
    })
}

/// Ties go to the later step, and the base model doesn't compete.
fn best_step(status: &Value) -> f64 {
    let trained = list(&status["evals"]).iter().skip(1);
    let best = trained
        .max_by(|one, other| number(&one["accuracy"]).total_cmp(&number(&other["accuracy"])));
    number(&best.unwrap()["step"])
}

fn assert_header(browser: &mut Browser, status: &Value) {
    let parts = texts(browser, "#state span:not(.badge)");
    let last = list(&status["evals"]).last().unwrap();
    assert_numbers(
        &parts[0],
        &[number(&status["step"]), number(&status["steps"])],
        0.0,
    );
    let [mean, low, high] =
        ["accuracy", "accuracy_low", "accuracy_high"].map(|name| percent(&last[name]));
    assert_numbers(&parts[1], &[mean, low, high, number(&last["step"])], 0.05);
    assert_numbers(&parts[2], &[best_step(status)], 0.0);
    assert_numbers(&parts[3], &[number(&status["elapsed_seconds"])], 0.5);
}

/// Returns how many numbers it has compared.
fn assert_charts(browser: &mut Browser, status: &Value) -> usize {
    browser.wait("document.querySelector('.chart')");
    let mut compared = 0;
    for chart in list(&browser.eval(READ_CHARTS)) {
        // Two charts have a quotient of fields that have charts of their own.
        let Some(path) = chart["field"].as_str() else {
            continue;
        };
        let (records, path) = match path.strip_prefix("evals.") {
            Some(path) => (&status["evals"], path),
            None => (&status["tail"], path),
        };
        for reading in list(&chart["readings"]) {
            let [shown, label] = [0, 1].map(|at| reading[at].as_str().unwrap());
            let step = numbers(label)[0];
            let stage = if step > 5.0 { "(RL)" } else { "(SFT)" };
            assert!(step == 0.0 || label.ends_with(stage), "{path}: {label}");

            let factor = if chart["unit"] == "%" { 100.0 } else { 1.0 };
            let exact = factor * number(field(record(records, step), path));
            // Tiny numbers are shown with two digits.
            assert_numbers(shown, &[exact], 0.05 * exact.abs().min(0.001));
            compared += 1;
        }
    }
    compared
}

fn assert_examples(browser: &mut Browser, status: &Value) {
    browser.eval("go({ view: 'problems' })");
    let accuracy = |step| percent(&record(&status["evals"], step)["accuracy"]);
    let lines = texts(browser, ".changes p");
    let mut spans = Vec::new();
    for line in &lines {
        let [from, to, change, _, _, _, improved, regressed] = numbers(line)[..] else {
            panic!("{line}");
        };
        assert!(
            (change - (accuracy(to) - accuracy(from))).abs() < 0.051,
            "{line}"
        );
        assert!(
            (change - 100.0 * (improved - regressed) / 8.0).abs() < 0.051,
            "{line}"
        );
        spans.push((from, to));
    }
    let last = number(&status["step"]);
    assert_eq!(spans, [(0.0, last), (0.0, 5.0), (5.0, last)]);

    let rows = table(browser, "#view");
    for (column, step) in [(3, 0.0), (4, last)] {
        let sum: f64 = rows.iter().map(|row| numbers(&row[column])[0]).sum();
        assert_eq!(sum / rows.len() as f64, accuracy(step));
    }
}

fn assert_last_step(browser: &mut Browser, bench: &Bench, name: &str, status: &Value) {
    let step = list(&status["tail"]).last().unwrap();
    let rollouts = bench
        .run(&["run", "rollouts", &format!("{name}@{}", step["step"])])
        .stdout;
    browser.eval("go({ view: 'completions' })");
    let mut shown = Vec::new();
    for card in texts(browser, ".sample > p:first-child") {
        let (count, rest) = card.split_once('×').unwrap_or(("1", &card));
        shown.extend(vec![rest.to_owned(); count.trim().parse().unwrap()]);
    }
    let mut expected = Vec::new();
    for line in rollouts.lines() {
        let one: Value = serde_json::from_str(line).unwrap();
        let tokens = list(&one["completion_ids"]).len() as f64;
        expected.push([number(&one["reward"]), number(&one["advantage"]), tokens]);
    }
    shown.sort_by(|one, other| numbers(one).partial_cmp(&numbers(other)).unwrap());
    expected.sort_by(|one, other| one.partial_cmp(other).unwrap());
    assert_eq!((shown.len(), expected.len()), (12, 12));
    for (card, expected) in shown.iter().zip(expected) {
        assert_numbers(card, &expected, 0.0);
    }

    browser.eval("go({ view: 'timeline' })");
    for row in table(browser, "#view .pair > :first-child") {
        for (cell, phases) in [(&row[1], &step["phases"]), (&row[2], &status["phases"])] {
            let total: f64 = phases.as_object().unwrap().values().map(number).sum();
            let seconds = number(&phases[&row[0]]);
            assert_numbers(cell, &[seconds, 100.0 * seconds / total], 0.051);
        }
    }
}

fn assert_experiment(row: &[String], seeds: &[Value]) {
    let mean = |values: &[f64]| values.iter().sum::<f64>() / values.len() as f64;
    let summary = |values: Vec<f64>| {
        let ends = [f64::min, f64::max].map(|end| values.iter().copied().reduce(end).unwrap());
        let range = if values.len() > 1 { &ends[..] } else { &[] };
        [&[mean(&values)], range].concat()
    };
    let steps = |mut steps: Vec<f64>| {
        steps.sort_by(f64::total_cmp);
        let mut ends = vec![steps[0], steps[steps.len() - 1]];
        ends.dedup();
        ends
    };

    let last_step: fn(&Value) -> f64 = |status| number(&status["step"]);
    for (cell, step_of) in [(&row[1], last_step), (&row[2], best_step)] {
        let evaluated = Vec::from_iter(seeds.iter().map(step_of));
        let records = seeds.iter().zip(&evaluated);
        let accuracies =
            records.map(|(status, step)| percent(&record(&status["evals"], *step)["accuracy"]));
        let expected = [summary(accuracies.collect()), steps(evaluated.clone())].concat();
        assert_numbers(cell, &expected, 0.05);
    }

    let shown = numbers(&row[3]);
    let (first, last) = (shown[shown.len() - 2], shown[shown.len() - 1]);
    let reward = |status: &Value| {
        let steps = (first as u64..=last as u64).map(|step| record(&status["tail"], step as f64));
        mean(&Vec::from_iter(
            steps.map(|one| number(&one["reward_mean"])),
        ))
    };
    let expected = [
        summary(seeds.iter().map(reward).collect()),
        vec![first, number(&seeds[0]["step"])],
    ];
    assert_numbers(&row[3], &expected.concat(), 0.0);
}

fn assert_sweep(browser: &mut Browser, report: &Value) {
    let rows = table(browser, ".sweep");
    let settings = list(&report["settings"]);
    assert_eq!(rows.len(), settings.len());
    for (row, setting) in rows.iter().zip(settings) {
        assert_eq!(row[0], setting["label"]);
        assert_numbers(&row[1], &[2.0], 0.0);
        assert_numbers(&row[2], &[number(&setting["runs"][0]["step"])], 0.0);
        assert_numbers(&row[3], &[percent(&setting["mean"])], 0.051);
        assert_numbers(
            &row[4],
            &[percent(&setting["min"]), percent(&setting["max"])],
            0.051,
        );
        assert_numbers(&row[6], &[number(&setting["minutes"])], 0.051);

        let difference = &setting["difference"];
        if difference.is_null() {
            assert_eq!(row[5], "best");
            continue;
        }
        assert_numbers(
            &row[5],
            &["value", "low", "high"].map(|name| percent(&difference[name])),
            0.051,
        );
        assert_eq!(
            row[5].ends_with("within noise"),
            difference["within_noise"] == true
        );
    }
    assert_eq!(json!(texts(browser, ".sweep p")), report["caveats"]);
    assert_eq!(
        settings[2]["finished"], false,
        "halving has stopped nothing"
    );
}

/// Trains all runs, and returns the sweep's report.
fn train(bench: &Bench) -> Value {
    let up = |name: &str, more: &str| {
        let options = format!("{SETTINGS} {more}");
        let options = Vec::from_iter(options.split_whitespace());
        bench.up(name, &options).finish().summary();
    };
    fs::write(bench.path("reward.py"), REWARD).unwrap();
    up("a", "");
    up("b", "--set run.seed=6");
    up(
        "fork",
        "--from runs/a@8 --set learner.lr=1e-3 --set run.steps=14",
    );
    let sweep = format!(
        "sweep run.toml --json --halving --set run.name=t {SETTINGS} --set sft.steps=0 \
         --vary learner.lr=1e-9,1e-2,5e-2 --vary run.seed=1,2"
    );
    let report = bench
        .run(&Vec::from_iter(sweep.split_whitespace()))
        .summary();

    let dataset = fs::read_to_string(bench.path("problems.jsonl")).unwrap();
    fs::write(
        bench.path("problems.jsonl"),
        dataset.replace("say 7", "say seven"),
    )
    .unwrap();
    up("other-data", "--set run.seed=7");
    fs::write(bench.path("problems.jsonl"), dataset).unwrap();
    fs::write(bench.path("reward.py"), REWARD.replace("== 0", "== 1")).unwrap();
    up("other-reward", "");
    report
}

#[test]
#[ignore = "needs Chromium"]
fn the_dashboard_has_the_numbers_of_the_commands() {
    let bench = Bench::new();
    let report = train(&bench);
    let status = |name: &str| bench.run(&["status", name, "--json"]).summary();
    let server = Server::start(&bench, &["show", "runs"]);
    let url = format!("http://{}", server.address);

    let mut browser = browser_at(&format!("{url}/#view=compare&run=a"));
    assert_sweep(&mut browser, &report);
    let rows = table(&mut browser, ".experiments");
    assert_eq!(rows.len(), 4, "{rows:?}");
    for (seeds, words) in [
        (&["a", "b"][..], "a and 1 more seed"),
        (&["fork"], "forked from a after step 8"),
        (&["other-data"], "differs from a in the dataset"),
        (&["other-reward"], "differs from a in reward.py"),
    ] {
        let row = rows
            .iter()
            .find(|row| row[0].starts_with(seeds[0]))
            .unwrap();
        assert!(row[0].contains(words), "{row:?}");
        assert_experiment(row, &Vec::from_iter(seeds.iter().map(|name| status(name))));
    }

    for name in ["a", "fork", "other-reward"] {
        let status = status(name);
        browser.open(&format!("{url}/#run={name}"));
        assert_header(&mut browser, &status);
        let compared = assert_charts(&mut browser, &status);
        println!("{name}: {compared} readings of charts");
        assert!(compared > 500);
        assert_examples(&mut browser, &status);
        assert_last_step(&mut browser, &bench, name, &status);
    }

    // The first steps show the answers of the dataset, as the learner got them.
    browser.eval("go({ view: 'completions', round: 'train 1' })");
    let questions = texts(&mut browser, ".group:has(.target) h3");
    for (question, target) in questions.iter().zip(texts(&mut browser, ".target pre")) {
        assert!(
            target.contains(&format!("{}<|im_end|>", numbers(question)[0])),
            "{question}: {target}"
        );
    }

    // A report is for others, so it has none of these answers.
    assert_eq!(bench.run(&["run", "report", "runs/a"]).status, Some(0));
    let saved = fs::read_to_string(bench.path("runs/a/report.html")).unwrap();
    assert!(saved.contains(r#""target":null"#) && !saved.contains(r#""target":{"#));

    let sweep = Server::start(&bench, &["show", "runs/t-sweep"]);
    browser.open(&format!("http://{}", sweep.address));
    assert_sweep(&mut browser, &report);
    browser.assert_nothing_thrown();
}
