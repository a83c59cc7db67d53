//! Tests `tina init` on realistic tabular data files.

use std::{fs, path::Path, process::Command};

use crate::fixtures::{Bench, tina};

/// Runs a command in this folder, asserts that it succeeds, and returns its output.
fn printed(folder: &Path, arguments: &[&str]) -> String {
    let mut command: Command = tina();
    let output = command
        .current_dir(folder)
        .args(arguments)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{arguments:?}: {errors}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn init_offers_a_repeated_or_unnamed_column_and_says_where_it_comes_from() {
    let bench = Bench::new();
    for (header, field, cause) in [
        (
            "question,answer,answer",
            "answer_2",
            "\"answer\" more than once",
        ),
        ("question,level,", "column_3", "column 3 has no name"),
    ] {
        let row = |n: u32| format!("What is {n} + 100?,{},{}\n", 7 + n % 3, n + 100);
        let rows: String = (0..30).map(row).collect();
        fs::write(bench.path("a.csv"), format!("{header}\n{rows}")).unwrap();
        let ended = bench.run(&["init", "a.csv", "--model=model", "--overwrite"]);
        let printed = ended.stdout + &ended.stderr;
        assert!(printed.contains(&format!("--answer {field}")), "{printed}");
        assert!(printed.contains(cause), "{printed}");
    }
}

#[test]
fn question_and_answer_are_found_and_the_config_reads_the_same() {
    let bench = Bench::new();
    let folder = bench.path("");
    let teams = ["Billing", "Kitchen", "Sales"];
    for (name, header, row, fields, asked) in [
        (
            "form.csv",
            "Timestamp,Email Address,What can we do better?,Which team should look at this?\n",
            "2024/03/{d} 1:00:00 AM GMT+1,no{n}@example.org,The soup was cold {n} times,{team}\n",
            "question: \"What can we do better?\", answer: \"Which team should look at this?\"",
            "Which team should look at this? Answer with one of: Billing, Kitchen, Sales.",
        ),
        (
            "survey.csv",
            "StartDate,Q1,Q2\nStart Date,What did you like?,Who?\n\"{\"\"ImportId\"\":\"\"startDate\"\"}\",\"{\"\"ImportId\"\":\"\"Q1\"\"}\",\"{\"\"ImportId\"\":\"\"Q2\"\"}\"\n",
            "2024-03-{d} 10:00:00,The long wait of {n} hours,{team}\n",
            "question: \"Q1\", answer: \"Q2\"",
            "Answer with one of: Billing, Kitchen, Sales.",
        ),
        (
            "sql.csv",
            "question,query,kind\n",
            "How many have {n}?,SELECT count(*) FROM t WHERE n = {n},{team}\n",
            "question: \"question\", answer: \"query\"",
            "SELECT count(*)",
        ),
        (
            "tickets.tsv",
            "",
            "{team}\tSir, my \"order {n} is late\n",
            "question: \"column_2\", answer: \"column_1\"",
            "What is the label? Answer with one of: Billing, Kitchen, Sales.",
        ),
        (
            "chat.jsonl",
            "",
            r#"{"messages": [{"role": "user", "content": "Order {n} is late"}, {"role": "assistant", "content": "{team}"}]}
"#,
            "question: \"messages\", answer: \"messages\"",
            "Answer with one of: Billing, Kitchen, Sales.",
        ),
    ] {
        let rows = (0..30).map(|n| {
            let row = row
                .replace("{n}", &n.to_string())
                .replace("{team}", teams[n % 3]);
            row.replace("{d}", &format!("{:02}", n + 1))
        });
        fs::write(
            folder.join(name),
            header.to_owned() + &rows.collect::<String>(),
        )
        .unwrap();
        let init = [
            "init",
            name,
            "--model",
            "model",
            "--out",
            "t.toml",
            "--overwrite",
        ];
        let mut shown = printed(&folder, &init);
        if name == "survey.csv" {
            assert!(shown.contains("--repair extra_headers"), "{shown}");
            shown = printed(
                &folder,
                &[&init[..], &["--repair", "extra_headers"]].concat(),
            );
        }
        for words in [fields, asked, "23 examples to train on, 7 held out"] {
            assert!(shown.contains(words), "{words}: {shown}");
        }
        assert!(
            !shown.contains("What are the messages?") && !shown.contains("tina init "),
            "{shown}"
        );
        let shown = printed(&folder, &["data", "t.toml"]);
        assert!(shown.contains("23 to train on, 7 held out"), "{shown}");
    }
}
