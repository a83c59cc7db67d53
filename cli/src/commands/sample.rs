//! `tina sample`: chats with a base or fine-tuned model in the terminal.

use std::{
    io::{BufRead as _, IsTerminal as _, Write as _},
    path::Path,
    sync::Arc,
};

use tina_base::digest::sha256;
use tina_chat::KeptMarkers;
use tina_data::QuestionTemplate;
use tina_model::{ChatMessage, Distribution, TextStream};
use tina_proto::v1::SamplingParams;
use tina_reply::ParsedReply;
use tina_sampler::{Engine, EngineOptions, Event, PolicyAdapter, Request};
use tina_serve::ChatFormat;

use crate::{Failure, policy};

/// Chat with a model, with or without an adapter
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    policy: policy::PolicyArgs,
    /// Sampling temperature; 0: greedy decoding
    #[arg(long, default_value_t = 0.0)]
    temperature: f32,
    /// Nucleus sampling: keep the most likely tokens up to this cumulative probability; 1: off
    #[arg(long, default_value_t = 1.0)]
    top_p: f32,
    /// Sample from this many most likely tokens; 0: off
    #[arg(long, default_value_t = 0)]
    top_k: u32,
    /// Sample only from tokens with at least this probability, relative to the most likely token; 0: off
    #[arg(long, default_value_t = 0.0)]
    min_p: f32,
    /// Maximum length of a completion, in tokens
    #[arg(long, default_value_t = 512)]
    max_tokens: u32,
    /// Random seed for sampling
    #[arg(long, default_value_t = 42)]
    seed: u64,
    /// System message [default: that of the run, else that of the chat template]
    #[arg(long)]
    system: Option<String>,
    /// Complete the raw prompt, without the chat template
    #[arg(long)]
    raw: bool,
    /// Run, e.g. runs/NAME for its best adapter, NAME@latest or NAME@15; or a model, or the folder of an
    /// adapter in PEFT's format. Omit it if flags select the model
    #[arg(value_name = "RUN")]
    first: Option<String>,
    /// Independent prompts; without any, starts a conversation that reads lines from standard input
    prompts: Vec<String>,
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    let distribution = Distribution {
        temperature: args.temperature,
        top_p: args.top_p,
        top_k: args.top_k,
        min_p: args.min_p,
    };
    distribution.check()?;
    if args.max_tokens == 0 {
        return Err("--max-tokens must be 1 or more".into());
    }

    let mut run = None;
    let mut prompts = args.prompts.clone();
    match &args.first {
        Some(first) if args.policy.takes_as_run(Path::new(first)) => run = Some(Path::new(first)),
        Some(prompt) => prompts.insert(0, prompt.clone()),
        None => {}
    }

    let mut talk = ChatSession::new(args, policy::Policy::load(&args.policy, run)?)?;
    if !prompts.is_empty() {
        for prompt in &prompts {
            talk.restart();
            talk.send(prompt)?;
        }
        return Ok(());
    }
    let terminal = std::io::stdin().is_terminal();
    if terminal {
        eprintln!("Type a question. An empty line starts a new conversation, Ctrl-D exits.");
    }
    loop {
        if terminal {
            eprint!("> ");
        }
        let mut line = String::new();
        if std::io::stdin().lock().read_line(&mut line)? == 0 {
            return Ok(());
        }
        match line.trim() {
            "" => talk.restart(),
            question => talk.send(question)?,
        }
    }
}

/// A conversation with a model.
struct ChatSession {
    /// The chat template and sampling parameters. Without a chat template, the model completes raw
    /// prompts.
    format: ChatFormat,
    /// The run's prompt template, which wraps the text that the user types. `None` if the template
    /// needs dataset fields other than `{question}`.
    template: Option<QuestionTemplate>,
    engine: Engine,
    messages: Vec<ChatMessage>,
    questions: u64,
}

impl ChatSession {
    fn new(args: &Args, policy: policy::Policy) -> Result<Self, Failure> {
        let (mut text, run) = (policy.text, policy.config);
        if args.raw || run.as_ref().is_some_and(|run| !run.data.chat) {
            text.set_chat(None);
        } else if text.chat.is_none() {
            return Err("there is no chat template, because the run has data.chat = false or the model has none; use --raw".into());
        }
        // Use the same prompt format and stop conditions as in training.
        let mut format = match &run {
            Some(run) => ChatFormat::for_run(run, text),
            None => ChatFormat::for_model(text),
        };
        format.system = args.system.clone().or(format.system);
        format.sampling = SamplingParams {
            temperature: args.temperature,
            top_p: args.top_p,
            top_k: args.top_k,
            min_p: args.min_p,
            max_tokens: args.max_tokens,
            ..format.sampling
        };
        let text = &format.text;
        let tokenizer = Arc::new(text.tokenizer.clone());
        let mut options = EngineOptions {
            seed: args.seed,
            max_sequence_tokens: text.config.max_positions,
            slots: 1,
            ..EngineOptions::new(tokenizer)
        };
        if let Some(run) = &run {
            options.draft_tokens = run.rollout.draft_tokens as usize;
        }
        let mut engine = Engine::new(Arc::new(policy.decoder), options)?.with_token_events();
        if let Some(adapter) = policy.adapter {
            engine.load_adapter(PolicyAdapter::from_weights(0, adapter)?);
        }
        let template = run.as_ref().map(QuestionTemplate::from_config).transpose();
        if let Err(reason) = &template {
            eprintln!(
                "This run's prompt template can't be applied to your input automatically: {reason}. Type the whole prompt, as `tina data` shows it."
            );
        }
        let mut talk = Self {
            format,
            template: template.unwrap_or_default(),
            engine,
            messages: Vec::new(),
            questions: 0,
        };
        talk.restart();
        Ok(talk)
    }

    fn restart(&mut self) {
        let system = self.format.system.as_deref();
        let system = system.map(ChatMessage::system);
        self.messages = system.into_iter().collect();
    }

    /// Streams the response to standard output, and adds it to the conversation history.
    fn send(&mut self, question: &str) -> Result<(), Failure> {
        let text = &self.format.text;
        let template = self.template.as_ref();
        let question = template.map_or_else(|| question.to_owned(), |own| own.apply(question));
        let prompt = match &text.chat {
            Some(template) => {
                self.messages.push(ChatMessage::user(&question));
                text.tokenizer
                    .encode(&template.render(&self.messages, true)?)?
            }
            None => text.tokenizer.encode_document(&question)?,
        };
        let prompt_text = text.tokenizer.decode(&prompt, false)?;
        let reply = self.generate(prompt)?;

        // A template that has delimiters of its own would write them twice, or reject them.
        let format = self.format.text.tokenizer.reply_format();
        let mut content = reply.as_str();
        if format.has_own_delimiters() {
            let parsed = ParsedReply::new(&reply, &prompt_text, format, self.format.reasoning);
            content = parsed.answer().unwrap_or_default();
        }
        self.messages.push(ChatMessage::assistant(content));
        Ok(())
    }

    fn generate(&mut self, prompt: Vec<u32>) -> Result<String, Failure> {
        let ChatFormat { text, sampling, .. } = &self.format;
        let context = text.config.max_positions;
        if prompt.len() >= context {
            return Err(format!(
                "the prompt has {} tokens, but the model's context length is {context}",
                prompt.len()
            )
            .into());
        }
        let request = Request {
            id: self.questions,
            prompt,
            prompt_key: sha256(&self.questions.to_le_bytes()),
            params: sampling.clone(),
            ..Request::default()
        };
        self.questions += 1;
        self.engine.submit(&Arc::new(request), &[0]);
        let mut stream = TextStream::new(false);
        let mut answer = String::new();
        // A token can end inside a UTF-8 character, so only complete characters are printed.
        let mut print = |tokens: &[u32], last: bool| -> Result<(), Failure> {
            let visible = KeptMarkers::REASONING.filter(tokens, &text.tokenizer);
            let new = stream.push(&text.tokenizer, &visible, last)?;
            print!("{new}");
            std::io::stdout().flush()?;
            answer += &new;
            Ok(())
        };
        while !self.engine.is_idle() {
            for event in self.engine.step() {
                match event {
                    Event::Tokens { mut tokens, .. } => {
                        tokens.retain(|token| !sampling.stop_token_ids.contains(token));
                        print(&tokens, false)?;
                    }
                    Event::Failed { error, .. } => return Err(error.into()),
                    Event::Completed { .. } | Event::AdapterLoaded { .. } => {}
                }
            }
        }
        print(&[], true)?;
        println!();
        Ok(answer)
    }
}
