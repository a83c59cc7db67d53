//! Lets the user choose among the plausible readings of a dataset: by a question in a terminal, and
//! otherwise by a warning or an error with the command for each.

use std::io::{self, BufRead, IsTerminal as _};

use tina_base::shell::argument;
use tina_detect::{DetectError, Located, Reading, Request, Unsure, locate};

use super::{Args, MODEL};
use crate::Failure;

/// Chooses the columns. Also returns the doubt about them, if there is no terminal to settle it.
pub(super) fn choose_columns(
    args: &Args,
    request: Request,
) -> Result<(Located, Option<Unsure>), Failure> {
    let mut found = decide(args, request, locate)?;
    while let Some(mut doubt) = found.doubt().cloned() {
        if !has_terminal() {
            return Ok((found, Some(doubt)));
        }
        match ask(args, &doubt)? {
            0 => break,
            index => found = decide(args, doubt.readings.swap_remove(index).request, locate)?,
        }
    }
    Ok((found, None))
}

/// Returns the warning for a config that was written with the first of several readings.
pub(super) fn warning(args: &Args, doubt: &Unsure) -> String {
    let again = Args {
        overwrite: true,
        ..args.clone()
    };
    format!(
        "warning: {}: {}. The config has the first of these readings:{}",
        args.dataset,
        doubt.problem,
        list(&again, &doubt.readings)
    )
}

/// Calls `detect` until it is sure, each time with the reading that the user has chosen.
pub(super) fn decide<T>(
    args: &Args,
    mut request: Request,
    mut detect: impl FnMut(&Request) -> Result<T, DetectError>,
) -> Result<T, Failure> {
    loop {
        let mut unsure = match detect(&request) {
            Err(DetectError::Unsure(unsure)) => unsure,
            result => return Ok(result?),
        };
        if !has_terminal() {
            return Err(format!(
                "{}: {}. Choose a reading, or name other columns:{}",
                args.dataset,
                unsure.problem,
                list(args, &unsure.readings)
            )
            .into());
        }
        let index = ask(args, &unsure)?;
        request = unsure.readings.swap_remove(index).request;
    }
}

fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Returns the index of the reading that the user chooses.
fn ask(args: &Args, unsure: &Unsure) -> Result<usize, Failure> {
    eprintln!(
        "{}: {}.{}",
        args.dataset,
        unsure.problem,
        list(args, &unsure.readings)
    );
    let choice = read_choice(io::stdin().lock(), unsure.readings.len());
    choice.ok_or_else(|| "no reading was chosen, so no config was written".into())
}

fn list(args: &Args, readings: &[Reading]) -> String {
    let item = |(number, reading): (usize, &Reading)| {
        format!(
            "\n  {number}. To {}:\n     {}",
            reading.meaning,
            command(args, &reading.request)
        )
    };
    (1..).zip(readings).map(item).collect()
}

/// Asks until the reply is one of `count` numbers, and returns its index. An empty reply cancels.
fn read_choice(input: impl BufRead, count: usize) -> Option<usize> {
    let mut lines = input.lines();
    loop {
        eprint!("Type the number of a reading, or nothing to cancel: ");
        let line = lines.next()?.ok().filter(|line| !line.trim().is_empty())?;
        if let Ok(number) = line.trim().parse::<usize>()
            && (1..=count).contains(&number)
        {
            return Some(number - 1);
        }
    }
}

/// Returns the command that makes this request, with the user's other options.
fn command(args: &Args, request: &Request) -> String {
    let mut options = vec![
        ("--question", request.question.clone()),
        ("--answer", request.answer.clone()),
        ("--solution", request.solution.clone()),
        (
            "--method",
            request.method.map(|method| method.as_str().to_owned()),
        ),
        ("--task", request.task.map(|task| task.as_str().to_owned())),
        ("--reward", request.reward.clone()),
    ];
    let conditions = request.filter.iter().flatten();
    options.extend(conditions.map(|condition| ("--filter", Some(condition.clone()))));
    let repairs = request.repairs.iter();
    options.extend(repairs.map(|repair| ("--repair", Some(repair.as_str().to_owned()))));
    options.extend([
        ("--held-out-by", request.held_out_by.clone()),
        ("--encoding", request.encoding.clone()),
        ("--instruction", request.instruction.clone()),
        ("--tools", request.tools.clone()),
        ("--model", (args.model != MODEL).then(|| args.model.clone())),
        ("--teacher", args.teacher.clone()),
        ("--minutes", args.minutes.map(|minutes| minutes.to_string())),
        (
            "--out",
            args.out.as_ref().map(|out| out.display().to_string()),
        ),
    ]);
    let mut command = format!("tina init {}", argument(&args.dataset));
    for (flag, value) in options {
        if let Some(value) = value {
            command += &format!(" {flag} {}", argument(&value));
        }
    }
    if request.filter.as_ref().is_some_and(Vec::is_empty) {
        command += " --all-rows";
    }
    if args.overwrite {
        command += " --overwrite";
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_question_is_repeated_until_the_reply_is_a_reading_or_empty() {
        assert_eq!(read_choice(&b"label\n0\n3\n 2 \n"[..], 2), Some(1));
        assert_eq!(read_choice(&b"\n1\n"[..], 2), None);
        assert_eq!(read_choice(&b"7"[..], 2), None);
    }
}
