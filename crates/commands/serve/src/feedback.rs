//! The routes under `/v1/feedback` add, list and delete a run's corrections, and `POST /v1/improve`
//! runs `tina improve` to fine-tune on them.

use std::{
    collections::VecDeque,
    ffi::OsString,
    fs::File,
    io::{self, BufRead as _, BufReader},
    path::PathBuf,
    sync::{Mutex, PoisonError},
};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use tina_data::QuestionTemplate;
use tina_reward::calls::{ExpectedCall, display_reference};
use tina_run::{
    corrections::count_corrections,
    folder::{CONVERSATIONS_FILE, CORRECTIONS_FILE},
};

use crate::{
    ApiError, ServedModel,
    choice::Choice,
    corrections::{CorrectionFormat, CorrectionRow},
    corrections_file::{CorrectionsFile, Entry, append},
    messages,
    reply::Reply,
    request::Fields,
};

/// The memory budget in bytes for recent conversations, which feedback can refer to by id.
const MAX_RECENT: usize = 64 << 20;
/// The number of characters of an invalid row that the list of corrections shows.
const SHOWN_OF_INVALID: usize = 200;

/// Collects feedback for the run that is being served.
#[derive(Debug)]
pub struct Feedback {
    folder: PathBuf,
    template: Option<QuestionTemplate>,
    /// Whether all conversations are written to the run's folder.
    keeps_conversations: bool,
    /// The command-line arguments that run `tina improve` on this run.
    improve: Vec<OsString>,
    recent: Mutex<Recent>,
}

/// The newest conversations as JSON, each with its id.
#[derive(Debug, Default)]
struct Recent {
    conversations: VecDeque<(String, String)>,
    bytes: usize,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Conversation {
    id: String,
    model: String,
    /// The prompt as token ids, which preserve it exactly even if the request changed the chat
    /// template's options.
    prompt_tokens: Vec<u32>,
    messages: Option<Vec<Value>>,
    tools: Vec<Value>,
    answers: Vec<Value>,
}

impl Feedback {
    pub fn new(
        folder: PathBuf,
        template: Option<QuestionTemplate>,
        improve: Vec<OsString>,
    ) -> Self {
        Self {
            folder,
            template,
            keeps_conversations: false,
            improve,
            recent: Mutex::default(),
        }
    }

    #[must_use]
    pub fn keeping_conversations(self) -> Self {
        Self {
            keeps_conversations: true,
            ..self
        }
    }

    fn format<'a>(&'a self, served: &'a ServedModel) -> CorrectionFormat<'a> {
        CorrectionFormat {
            format: &served.format,
            template: self.template.as_ref(),
        }
    }

    fn file<'a>(&'a self, served: &'a ServedModel) -> CorrectionsFile<'a> {
        CorrectionsFile::new(&self.folder, self.format(served))
    }

    /// Stores a conversation so that feedback can refer to it. The oldest conversations are evicted
    /// from memory first.
    pub(crate) fn remember(&self, reply: &Reply, choices: &[Choice]) {
        let [prompt] = &reply.plan.prompts[..] else {
            return;
        };
        let conversation = Conversation {
            id: reply.name(),
            model: reply.model.clone(),
            prompt_tokens: prompt.clone(),
            messages: reply.plan.messages.clone(),
            tools: reply.plan.tools.clone(),
            answers: choices.iter().map(Choice::answer).collect(),
        };
        let line = json!(conversation).to_string();
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        if self.keeps_conversations
            && let Err(error) = append(&self.folder.join(CONVERSATIONS_FILE), &line)
        {
            tracing::warn!("can't save a conversation to {CONVERSATIONS_FILE}: {error}");
        }
        recent.bytes += line.len();
        recent.conversations.push_back((conversation.id, line));
        while recent.bytes > MAX_RECENT
            && let Some((_, oldest)) = recent.conversations.pop_front()
        {
            recent.bytes -= oldest.len();
        }
    }

    /// Finds a conversation in memory, or else in the run's conversation log.
    fn find(&self, id: &str) -> Result<Conversation, ApiError> {
        // Strip the prefix, such as `chatcmpl-`, that each API adds to the numeric response id.
        let id = id.trim_start_matches(|c: char| !c.is_ascii_digit());
        let read = |line: &str| serde_json::from_str::<Conversation>(line).ok();
        let recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        let found = recent.conversations.iter().rfind(|(own, _)| own == id);
        let found = found.and_then(|(_, line)| read(line));
        drop(recent);
        let kept = || {
            let lines =
                BufReader::new(File::open(self.folder.join(CONVERSATIONS_FILE)).ok()?).lines();
            let candidates = lines.map_while(Result::ok).filter(|line| line.contains(id));
            candidates
                .filter_map(|line| read(&line))
                .find(|one| one.id == id)
        };
        let message = "no recent response has this id; send its `question` or `prompt` instead, or start `tina serve RUN \
                       --keep-conversations`, which keeps all responses, even across restarts";
        found.or_else(kept).ok_or_else(|| ApiError {
            status: 404,
            ..ApiError::field("id", message)
        })
    }
}

fn run_feedback(served: &ServedModel) -> Result<&Feedback, ApiError> {
    let message = "feedback requires serving a run; start `tina serve RUN`";
    served
        .feedback
        .as_ref()
        .ok_or_else(|| ApiError::new(404, message))
}

/// Returns the row for the input that a request names, and the model's answer to it. The request either
/// refers to an earlier response by `id`, or gives the input and the answer (`rated`) itself.
fn answered_input(
    fields: Fields<'_>,
    feedback: &Feedback,
    served: &ServedModel,
) -> Result<(CorrectionRow, Option<Value>), ApiError> {
    let rows = feedback.format(served);
    let rated = fields.value("rated").cloned();
    let id = fields.get::<String>("id")?;
    let question = fields.get::<String>("question")?;
    match (id, question, fields.get::<String>("prompt")?) {
        (Some(id), None, None) => {
            let found = feedback.find(&id)?;
            let text = &served.format.text;
            let prompt = (text.tokenizer).decode(&found.prompt_tokens, text.chat.is_none())?;
            let index = fields.get("index")?.unwrap_or(0);
            let given = found.answers.into_iter().nth(index);
            Ok((rows.row(&prompt, found.messages, Some(found.tools)), given))
        }
        (None, Some(question), None) => {
            // The prompt is the one that this server builds, which depends on `--training-prompt`.
            let conversation = vec![json!({"role": "user", "content": question})];
            let body = Map::from_iter([("messages".to_owned(), json!(conversation))]);
            let (format, template) = (&served.format, served.prompt_template.as_ref());
            let prompt = messages::text(Fields(&body), &format.tools, format, template)?;
            Ok((rows.row(&prompt, Some(conversation), None), rated))
        }
        (None, None, Some(prompt)) => Ok((rows.row(&prompt, None, None), rated)),
        _ => Err(ApiError::field(
            "id",
            "give exactly one of the response's `id`, a `question` and a `prompt`",
        )),
    }
}

/// Handles `POST /v1/feedback` by appending a correction to the run's corrections file.
pub(crate) fn add(body: &Map<String, Value>, served: &ServedModel) -> Result<Value, ApiError> {
    let (feedback, fields) = (run_feedback(served)?, Fields(body));
    let rows = feedback.format(served);
    let (mut row, given) = answered_input(fields, feedback, served)?;
    let field = if fields.value("answer").is_some() {
        "answer"
    } else {
        "reward"
    };
    match (fields.value("answer"), fields.get::<f64>("reward")?, given) {
        (Some(answer), ..) => row.answer = Some(answer.clone()),
        (None, Some(1.0), Some(given)) => row.answer = Some(given),
        (None, Some(reward @ 0.0..1.0), Some(given)) => {
            (row.rated, row.reward) = (Some(given), Some(reward))
        }
        (None, Some(0.0..=1.0), None) => {
            return Err(ApiError::field(
                "index",
                "there is no response to rate at this index; give the index of one of the response's choices, or send `rated` with `question` or `prompt`",
            ));
        }
        _ => {
            return Err(ApiError::field(
                field,
                "give either the correct `answer` or a `reward` from 0 to 1",
            ));
        }
    }
    let checked = rows
        .check(&row)
        .map_err(|error| ApiError::field(field, error))?;
    if checked.is_correct() && !ExpectedCall::from_reference(&checked.answer).is_empty() {
        row.answer = serde_json::from_str(&checked.answer).ok();
    }
    let written = feedback.file(served).add(&json!(row).to_string());
    written.map_err(|error| file_error("written", &error))?;
    Ok(json!({"correction": row, "corrections": count_corrections(&feedback.folder)}))
}

/// Handles `POST /v1/feedback/list`. Invalid rows are listed with their error, so that the user can
/// delete them.
pub(crate) fn list(_: &Map<String, Value>, served: &ServedModel) -> Result<Value, ApiError> {
    let entries = run_feedback(served)?.file(served).entries();
    let entries = entries.map_err(|error| file_error("read", &error))?;
    let describe = |entry: Entry| match entry.correction {
        Ok(one) => json!({
            "id": entry.id, "line": entry.line, "question": one.question,
            "answer": display_reference(&one.answer), "reward": one.reward,
        }),
        Err(error) => {
            let start: String = entry.text.chars().take(SHOWN_OF_INVALID).collect();
            json!({"id": entry.id, "line": entry.line, "question": start, "error": error.to_string()})
        }
    };
    let data: Vec<Value> = entries.into_iter().map(describe).collect();
    Ok(json!({"object": "list", "data": data}))
}

/// Handles `POST /v1/feedback/delete`.
pub(crate) fn delete(body: &Map<String, Value>, served: &ServedModel) -> Result<Value, ApiError> {
    let feedback = run_feedback(served)?;
    let id = Fields(body).get::<String>("id")?;
    let id = id.ok_or_else(|| ApiError::field("id", "give an id from /v1/feedback/list"))?;
    let deleted = feedback.file(served).delete(&id);
    if !deleted.map_err(|error| file_error("written", &error))? {
        let message = "no correction has this id; /v1/feedback/list has the current ones";
        return Err(ApiError {
            status: 404,
            ..ApiError::field("id", message)
        });
    }
    Ok(json!({"corrections": count_corrections(&feedback.folder)}))
}

fn file_error(action: &str, error: &io::Error) -> ApiError {
    ApiError::internal(format!("{CORRECTIONS_FILE} can't be {action}: {error}"))
}

/// Runs `tina improve` and returns its report. It runs as a subprocess so that its memory is
/// released afterwards and a failure doesn't stop the server.
pub(crate) fn improve(body: &Map<String, Value>, served: &ServedModel) -> Result<Value, ApiError> {
    let mut command = tina_base::executable::own_command().map_err(ApiError::internal)?;
    command.args(&run_feedback(served)?.improve).arg("--json");
    if Fields(body).flag("undo")? {
        command.arg("--undo");
    }
    let ended = command.output().map_err(ApiError::internal)?;
    serde_json::from_slice(&ended.stdout).map_err(|_| {
        let said = String::from_utf8_lossy(&ended.stderr);
        let message = said
            .split_once("error: ")
            .map(|(_, message)| message.trim().to_owned());
        ApiError::new(
            409,
            message.unwrap_or_else(|| format!("tina improve ended with {}", ended.status)),
        )
    })
}
