//! `tina serve`: an OpenAI-compatible inference server for a model and a run's adapters.

use std::{path::Path, sync::Arc};

use clap::ValueEnum;
use serde_json::json;
use tina_base::{Role, shell, threads};
use tina_config::AdapterName;
use tina_dashboard::{ModelApi, Runs};
use tina_data::QuestionTemplate;
use tina_run::{
    RunIdentity,
    adapters::AdapterLease,
    open::{Run, RunAdapter, find_adapter},
    usage_example::UsageExample,
};
use tina_serve::{
    ChatFormat, Feedback, FollowedRun, OtherContexts, ServedModel, UserPromptTemplate,
};

use crate::{
    Failure, arguments,
    cluster::connection::{Port, PortToken},
    commands::data::print_note,
    policy, shutdown,
};

/// Selects the user messages to which the run's prompt template is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum TemplateMode {
    /// Only the user message of a single-turn conversation
    Single,
    /// Every user message, for chat clients that resend the history
    Every,
    /// No message, for clients that build complete prompts themselves
    Never,
}

/// Serve a run's model, during or after training, or any other model: an inference server with
/// OpenAI- and Anthropic-compatible APIs
#[derive(Clone, Debug, clap::Args)]
#[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are help text")]
pub(crate) struct Args {
    /// Run, e.g. runs/NAME. All its adapters are served, and NAME@latest or NAME@15 selects the one for requests
    /// that name none. Or a model: hf:ORG/NAME[@REV], wheel:PACKAGE==VERSION, a folder or a .gguf file
    #[arg(value_name = "RUN|MODEL")]
    served: String,
    /// Adapter of the run, as in RUN@NAME [default: best]
    #[arg(long, value_name = "NAME")]
    adapter: Option<AdapterName>,
    /// New location of the run's base model, if it was moved after training
    #[arg(long, value_name = "SOURCE")]
    model: Option<String>,
    /// Address and port to listen on. Port 0: any free port. Addresses other than loopback require TLS and a
    /// token (or --tls-client-ca)
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7470")]
    listen: String,
    /// Which user messages are wrapped in the run's data.prompt_template, as in training. Messages
    /// that already match it are not changed
    #[arg(
        long,
        value_enum,
        value_name = "single|every|never",
        default_value = "single"
    )]
    training_prompt: TemplateMode,
    /// Log all conversations to RUN/conversations.jsonl. By default, only those that get feedback
    /// are kept
    #[arg(long)]
    keep_conversations: bool,
    #[command(flatten)]
    port: Port,
    #[command(flatten)]
    compute: policy::Compute,
}

pub(crate) async fn run(args: &Args) -> Result<(), Failure> {
    let (options, token) = args.port.options(&args.listen)?;
    let mut args = args.clone();
    let reference = arguments::reference(Path::new(&args.served), args.adapter)?;
    args.served = reference.path.display().to_string();
    args.adapter = reference.adapter;

    let load_args = args.clone();
    let (served, usage) = threads::run_blocking(move || load(&load_args)).await??;
    for problem in served.format.reply_check()?.problems() {
        eprintln!("warning: {problem}");
    }
    let served_run = served.adapters.is_some();
    // For a run, the same port also serves the dashboard, which can chat with the base and trained
    // models.
    let runs = served_run.then(|| Runs::open(Path::new(&args.served)));
    let runs = runs.transpose()?;
    let adapter = args.adapter.unwrap_or(AdapterName::DEFAULT);
    let runs = runs.map(|runs| runs.with_api(ModelApi::Own).with_adapter(adapter));
    let dashboard = |admission| runs.map(|runs| tina_dashboard::router(runs, admission));
    let text = token.as_ref().map(PortToken::text);
    let (url, _) = tina_serve::serve(served, &options, text, dashboard).await?;
    println!("{url}/v1  (Ctrl-C stops it)");
    if served_run {
        println!("Chat in a browser: {url}/#view=ask");
        if let Some(token) = &token {
            println!("{}", token.sign_in_hint(Role::Operator));
        }
    }
    if let Some(usage) = usage {
        let token = token.map(|token| format!(" --oauth2-bearer \"{}\"", token.for_shells()));
        let (path, body) = (usage.path, shell::quoted(&usage.body.to_string()));
        println!("{}", usage.rule);
        println!(
            "curl{} {url}{path} --json {body}",
            token.unwrap_or_default()
        );
    }
    shutdown::requested(None).await;
    Ok(())
}

/// Explains how to prompt a run's model, with an example request.
struct Usage {
    rule: String,
    path: &'static str,
    body: serde_json::Value,
}

impl Usage {
    fn new(run: &Run, served: &ServedModel) -> Self {
        let config = run.config();
        let UsageExample { message, question } =
            UsageExample::new(run.journal(), config, Some(&served.format.text));
        let model = served.default_model();
        if !config.data.chat {
            return Self {
                rule: "The run has no chat template. Send the whole prompt, as in training:"
                    .to_owned(),
                path: "/v1/completions",
                body: json!({"model": model, "prompt": message, "max_tokens": config.max_completion_tokens()}),
            };
        }
        let (rule, content) = match (
            &served.prompt_template,
            QuestionTemplate::from_config(config),
        ) {
            (_, Err(reason)) => (
                format!(
                    "This run's prompt template can't be applied to user messages automatically: {reason}. Send the whole message, as in training:"
                ),
                message,
            ),
            (None, Ok(_)) => (
                "Messages are passed on unchanged. Training used prompts like this:".to_owned(),
                message,
            ),
            (Some(ask), Ok(template)) => {
                let which = if ask.every_turn {
                    "Each question"
                } else {
                    "A single-turn question"
                };
                let rule = match template.apply("{question}") {
                    words if words == "{question}" => "For example:".to_owned(),
                    words => {
                        format!(
                            "{which} is wrapped in the training prompt template: {words:?}. Send only the question:"
                        )
                    }
                };
                (rule, question)
            }
        };
        let mut body = json!({"model": model, "messages": [{"role": "user", "content": content}]});
        if !served.format.tools.is_empty() {
            // If a request has `tool_choice` but no `tools`, the server adds the tools that the run
            // was trained with to the prompt.
            body["tool_choice"] = "auto".into();
        }
        Self {
            rule,
            path: "/v1/chat/completions",
            body,
        }
    }
}

/// Loads the run or model to serve, with a usage hint if it is a run. This function blocks.
fn load(args: &Args) -> Result<(ServedModel, Option<Usage>), Failure> {
    let (name, compute) = (args.served.as_str(), &args.compute);
    if !Run::exists(Path::new(name)) {
        let needs_run = |flag| format!("{flag} needs the folder of a run, and {name} isn't one");
        if args.keep_conversations {
            return Err(needs_run("--keep-conversations").into());
        }
        if args.model.is_some() {
            return Err(needs_run("--model").into());
        }
        let (text, decoder, _) = compute.load(|| policy::plain_model(name), None, false)?;
        return Ok((ServedModel::new(ChatFormat::for_model(text), decoder), None));
    }
    let loader = RunLoader {
        model: args.model.clone(),
        default_adapter: args.adapter,
        template_mode: args.training_prompt,
        keeps_conversations: args.keep_conversations,
        compute: compute.clone(),
    };
    let mut run = arguments::open_run(Path::new(name), args.model.as_deref())?;
    if let Some(name) = args.adapter {
        arguments::use_adapter(&mut run, name)?;
    } else if let Err(error) = run.select_adapter(&AdapterName::DEFAULT.to_string(), &print_note) {
        // A run that has just started is served too, and gets its adapters later.
        eprintln!("note: {error}");
    }

    let served = loader.load(&run)?;
    if args.adapter.is_none() && find_adapter("best", run.folder()).is_err() {
        let model = served.default_model();
        eprintln!("note: until there is a `best`, requests without a `model` use {model}");
    }
    let usage = Usage::new(&run, &served);
    Ok((served, Some(usage)))
}

/// The settings with which a run is served, also after another run has replaced it.
#[derive(Clone)]
pub(super) struct RunLoader {
    /// The value of `--model`.
    model: Option<String>,
    default_adapter: Option<AdapterName>,
    template_mode: TemplateMode,
    keeps_conversations: bool,
    compute: policy::Compute,
}

impl RunLoader {
    pub(super) fn with_defaults(compute: policy::Compute) -> Self {
        Self {
            model: None,
            default_adapter: None,
            template_mode: TemplateMode::Single,
            keeps_conversations: false,
            compute,
        }
    }

    /// Loads a run's model with the prompt format and stop conditions of training. This function
    /// blocks.
    pub(super) fn load(&self, run: &Run) -> Result<ServedModel, Failure> {
        let (config, folder) = (run.config(), run.folder());
        let compute = self.compute.as_in_run(config);
        let (text, decoder, _) = compute.load(|| policy::model_of_run(run), None, false)?;
        let template = QuestionTemplate::from_config(config).ok();
        let mut improve = vec!["improve".into(), std::path::absolute(folder)?.into()];
        improve.extend(self.compute.arguments().map(Into::into));
        improve.extend(
            self.model
                .iter()
                .map(|model| format!("--model={model}").into()),
        );
        let mut feedback = Feedback::new(folder.to_owned(), template.clone(), improve);
        if self.keeps_conversations {
            feedback = feedback.keeping_conversations();
        }
        let prompt_template = match self.template_mode {
            TemplateMode::Never => None,
            mode => template.map(|template| UserPromptTemplate {
                template,
                every_turn: mode == TemplateMode::Every,
            }),
        };
        Ok(ServedModel {
            run: Some(self.follow(run)),
            adapters: Some(folder.join("adapters")),
            default_adapter: self.default_adapter,
            prompt_template,
            feedback: Some(feedback),
            draft_tokens: config.rollout.draft_tokens as usize,
            ..ServedModel::new(ChatFormat::for_run(config, text), decoder)
        })
    }

    fn follow(&self, run: &Run) -> FollowedRun {
        let loader = self.clone();
        let (folder, run_id) = (run.folder().to_owned(), run.identity().run_id.clone());
        let reload = move || {
            let mut loader = loader.clone();
            if RunIdentity::read(&folder)?.run_id != run_id {
                eprintln!(
                    "another run has replaced {}; loading its model",
                    folder.display()
                );
                // `--model` said where the model of the replaced run was.
                loader.model = None;
            }
            loader.load(&arguments::open_run(&folder, loader.model.as_deref())?)
        };
        FollowedRun {
            folder: run.folder().to_owned(),
            identity: run.identity().clone(),
            reload: Arc::new(reload),
            other_contexts: Arc::new(self.other_contexts(run)),
            lease: self.lease(run).map(Arc::new),
        }
    }

    fn other_contexts(&self, run: &Run) -> OtherContexts {
        let (loader, folder) = (self.clone(), run.folder().to_owned());
        let load = move |adapter: &RunAdapter| {
            let mut run = arguments::open_run(&folder, loader.model.as_deref())?;
            run.use_context_of(adapter)?;
            let compute = loader.compute.as_in_run(run.config());
            let (_, decoder, _) = compute.load(|| policy::model_of_run(&run), None, false)?;
            Ok(decoder)
        };
        OtherContexts::new(run.config().model.longer_context(), Arc::new(load))
    }

    /// `best` and `latest` follow the run, so only an adapter that is named by its step has to be kept.
    fn lease(&self, run: &Run) -> Option<AdapterLease> {
        let name = self.default_adapter?;
        if !matches!(name, AdapterName::Step(_)) {
            return None;
        }
        AdapterLease::take(&name.folder_in(run.folder())?)
    }
}
