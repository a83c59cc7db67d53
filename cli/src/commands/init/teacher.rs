//! Opens the model, the run or the adapter that `tina init --teacher` names.

use std::path::Path;

use tina_config::{AdapterName, RunConfig, RunReference, scheme};
use tina_data::Dataset;
use tina_detect::{Teacher, TeacherRun};
use tina_model::{ADAPTER_CONFIG, AdapterFolder, Device, TextModel};
use tina_prepare::{TeacherError, check_teacher_model};
use tina_reward::task::TaskName;
use tina_run::{folder::ADAPTERS, journal::is_same_on_hub, open::Run};

use super::Args;
use crate::{
    Failure,
    arguments::{self, UsageError},
    commands::data::print_note,
};

/// What the argument names, with its base model.
struct Opened {
    teacher: Teacher,
    model: TextModel,
}

/// Returns `None` without `--teacher`. Fails if the teacher can't teach the model of `--model`.
pub(super) fn open(args: &Args) -> Result<Option<Teacher>, Failure> {
    let Some(argument) = &args.teacher else {
        return Ok(None);
    };
    if args.task == Some(TaskName::Document) {
        let message = "--task document trains on whole texts, but a teacher needs prompts; omit one of the two";
        return Err(UsageError(message.to_owned()).into());
    }

    let Opened { mut teacher, model } = find(argument)?;
    let student = tina_model::open_text(&args.model.parse()?)?;
    if let Err(error) = check_teacher_model(&student, &model) {
        let what = match error {
            TeacherError::StopTokens => "other stop tokens",
            _ => "another vocabulary",
        };
        return Err(format!(
            "--teacher {argument} has {what} than the student, {}; choose a student of the teacher's \
             family with --model, and use two base models or two chat models",
            args.model
        )
        .into());
    }

    // The learner then needs only one copy of the weights.
    teacher
        .source
        .take_if(|source| is_same_model(source, &args.model));
    if teacher.source.is_none() && teacher.adapter.is_none() {
        return Err(format!(
            "--teacher {argument} is the student itself, which gives no learning signal; name a stronger \
             model or a trained run, or another student with --model"
        )
        .into());
    }
    if let Some(run) = &mut teacher.run {
        compare_chat_templates(run, &model, &student);
    }
    Ok(Some(teacher))
}

fn find(argument: &str) -> Result<Opened, Failure> {
    let path = Path::new(argument);
    if path.join(ADAPTER_CONFIG).is_file() {
        return from_adapter(argument);
    }
    if scheme(argument).is_some() {
        return from_model(argument);
    }

    let RunReference { path, adapter } = arguments::reference(path, None)?;
    if Run::exists(&path) {
        return from_run(&path, adapter);
    }
    if !path.exists() {
        return Err(UsageError(format!(
            "--teacher: `{argument}` is not a run, an adapter or a model; give one such as runs/NAME or \
             hf:ORG/NAME"
        ))
        .into());
    }
    from_model(argument)
}

fn from_model(source: &str) -> Result<Opened, Failure> {
    if source.starts_with("http://") || source.starts_with("https://") {
        let message = "--teacher can't be a server; name its model, and then replace teacher.source by \
                       teacher.url in the config";
        return Err(UsageError(message.to_owned()).into());
    }
    Ok(Opened {
        model: tina_model::open_text(&source.parse()?)?,
        teacher: Teacher {
            source: Some(source.to_owned()),
            adapter: None,
            run: None,
        },
    })
}

fn from_adapter(folder: &str) -> Result<Opened, Failure> {
    let path = Path::new(folder);
    let name = path
        .file_name()
        .and_then(|name| name.to_str()?.parse().ok());
    let run = path.parent().and_then(Path::parent);
    if let (Some(run), Some(name)) = (run.filter(|run| Run::exists(run)), name) {
        return from_run(run, Some(name));
    }

    let adapter = AdapterFolder::open(path)?;
    let mut opened = from_model(&adapter.base_model()?)?;
    adapter.load(&opened.model.config, &Device::Cpu)?;
    eprintln!(
        "warning: {folder} belongs to no run, so check that the prompts below are like those that it was trained on"
    );
    opened.teacher.adapter = Some(folder.to_owned());
    Ok(opened)
}

/// Warns if a config that draws its held-out examples as the teacher's run did gets other ones. That
/// happens if the run has filtered its rows in another way.
pub(super) fn check_held_out(teacher: &Teacher, config: &RunConfig, dataset: &Dataset) {
    let Some(TeacherRun {
        name,
        held_out: Some(ids),
        ..
    }) = &teacher.run
    else {
        return;
    };
    if config.data.held_out_seed.is_none() || config.data.held_out_source.is_some() {
        return;
    }

    let held_out = dataset.held_out(usize::MAX);
    let seen = held_out.iter().filter(|prompt| !ids.contains(&prompt.id));
    let seen = seen.count();
    if seen > 0 {
        eprintln!(
            "\nwarning: {name} didn't hold out {seen} of these {} held-out examples, so the teacher may \
             have trained on them; copy its filters and limits from [data] in {name}/config.toml, or set \
             data.held_out_source",
            held_out.len()
        );
    }
}

/// Without a name, this takes the run's best adapter, or the latest one if it has no evaluation.
fn from_run(folder: &Path, name: Option<AdapterName>) -> Result<Opened, Failure> {
    let mut run = arguments::open_run(folder, None)?;
    let best = folder.join(ADAPTERS).join(AdapterName::Best.to_string());
    let name = name.unwrap_or(if best.exists() {
        AdapterName::Best
    } else {
        AdapterName::Latest
    });
    let adapter = arguments::use_adapter(&mut run, name)?;
    let mut model = run.open_text(&print_note)?;
    run.install_chat_template(&mut model)?;

    // The student's programs will run in another folder.
    let mut config = run.config().clone();
    config.leave_working_folder();
    let held_out = run.stored_held_out()?;
    let held_out = held_out.map(|all| all.iter().map(|prompt| prompt.id.clone()).collect());

    let shown = folder.display().to_string();
    let shown = shown.trim_end_matches('/').to_owned();
    Ok(Opened {
        model,
        teacher: Teacher {
            source: Some(config.model.source.clone()),
            adapter: adapter.map(|_| format!("{shown}@{name}")),
            run: Some(TeacherRun {
                name: shown,
                config,
                held_out,
            }),
        },
    })
}

/// A run pins its model on the Hub to a commit, which the student's source may leave open.
fn is_same_model(teacher: &str, student: &str) -> bool {
    match [teacher, student].map(|source| Path::new(source).canonicalize()) {
        [Ok(teacher), Ok(student)] => teacher == student,
        _ => teacher == student || !student.contains('@') && is_same_on_hub(teacher, student),
    }
}

/// Keeps the run's chat template for the config only if the student's own is another one.
fn compare_chat_templates(run: &mut TeacherRun, teacher: &TextModel, student: &TextModel) {
    let [theirs, own] = [teacher, student].map(|model| model.chat.as_ref().map(|chat| chat.text()));
    let data = &mut run.config.data;
    if !data.chat || theirs == own {
        data.chat_template = None;
    } else if data.chat_template.is_none() {
        eprintln!(
            "warning: {} was trained with another chat template than the student has; set \
             data.chat_template to a file with that template",
            run.name
        );
    }
}
