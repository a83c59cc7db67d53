//! Writes the model card's section on how to prompt the exported model.

use serde_json::{Map, Value, json};
use tina_base::shell::quoted;

use super::{ExportKind, ModelCard};
use crate::examples::ChatRequest;

/// The smallest value of vLLM's `--max-lora-rank` above 1. The next ones are its doubles.
const VLLM_MIN_RANK: u32 = 8;

impl ModelCard<'_> {
    /// Returns instructions for prompting the model in the same format as in training.
    pub(super) fn usage(&self) -> String {
        let mut paragraphs = self.remarks();
        match self.form {
            ExportKind::Gguf => paragraphs.push(self.commands()),
            ExportKind::Folder => paragraphs.push(self.python()),
            ExportKind::Adapter => paragraphs.extend([self.python(), self.vllm()]),
        }
        paragraphs.join("\n\n") + "\n"
    }

    /// Says what the chat template adds to a request, and what a client has to send itself.
    fn prompt_remarks(&self) -> Vec<String> {
        let mut remarks = Vec::new();
        if self.trained.config.has_environment() {
            let program = self.environment();
            remarks.push(format!(
                "The model was trained in the environment `{program}`. Prompt it in the same way."
            ));
        }

        let carried = &self.prompt.carried;
        let parts = [
            ("the instruction", !carried.instruction.is_empty()),
            ("the system message", carried.system.is_some()),
            ("the tools", !carried.tools.is_empty()),
        ];
        let added: Vec<&str> = parts
            .iter()
            .filter(|(_, is_added)| *is_added)
            .map(|(name, _)| *name)
            .collect();
        if !self.config.data.chat {
            remarks.push(
                "The model was trained without a chat template. Send it plain text to continue."
                    .to_owned(),
            );
        } else if self.has_template && !added.is_empty() {
            remarks.push(format!(
                "The chat template adds {} of training, unless a request already has that.",
                added.join(" and ")
            ));
        }
        if self.prompt.has_tools && carried.tools.is_empty() {
            remarks.push(
                "Each training example had its own tools, so send yours with every request."
                    .to_owned(),
            );
        }
        if self.has_template && carried.drops_history {
            remarks.push(
                "The model was trained on single questions, so the template leaves out a chat's earlier turns."
                    .to_owned(),
            );
        }
        remarks
    }

    /// Says how to prompt, load and sample the model so that it behaves as in training.
    fn remarks(&self) -> Vec<String> {
        let mut remarks = self.prompt_remarks();
        if let Some(context) = self.config.model.longer_context() {
            remarks.push(format!(
                "It was trained with `model.context_length = {}` and `model.rope_scaling = {:?}`.",
                context.tokens,
                context.scaling.as_str()
            ));
        }

        if self.is_of_training() {
            remarks.push(self.sampling_remark());
        }
        if !self.config.grammar().is_empty() || self.config.sampling.tool_schemas {
            remarks.push(
                "It was evaluated with constrained decoding, which model files can't express. Use your \
                 server's structured output for the same results."
                    .to_owned(),
            );
        }
        if let Some(merged) = self.merged
            && merged.measurement().is_some()
            && !merged.dtype.is_quantized()
        {
            remarks.push(format!(
                "The weights are in {}. Loading them in a less precise type, or quantizing them further, \
                 can remove a small update.",
                merged.dtype
            ));
        }
        remarks
    }

    fn sampling_remark(&self) -> String {
        let sampling = &self.sampling;
        let mut how = "greedy decoding";
        let mut fields = vec![format!("\"temperature\": {}", sampling.temperature)];
        if sampling.temperature > 0.0 {
            how = "sampling";
            fields.push(format!("\"top_p\": {}", sampling.top_p));
            if sampling.top_k > 0 {
                fields.push(format!("\"top_k\": {}", sampling.top_k));
            }
            if sampling.min_p > 0.0 {
                fields.push(format!("\"min_p\": {}", sampling.min_p));
            }
        }
        format!(
            "It was evaluated with {how}. Send `{}` to vLLM and to Ollama's OpenAI API, which don't take \
             that from the model's files.",
            fields.join(", ")
        )
    }

    /// Returns the request that the card's code sends.
    fn request(&self) -> ChatRequest {
        let mut example = &self.prompt.placeholder;
        if self.quotes_example {
            example = self.prompt.example().unwrap_or(example);
        }
        if self.has_template {
            return self.prompt.request_without_defaults(example);
        }
        example.request.clone()
    }

    fn commands(&self) -> String {
        let name = &self.name;
        let stem = name.trim_end_matches(".gguf");
        let request = self.request();
        let message = quoted(request.last_message());
        let system = request
            .system()
            .map(|text| format!(" -sys {}", quoted(text)));
        let llama = if self.config.data.chat {
            format!(
                "llama-cli -m {name} --jinja --single-turn{} -p {message}\nllama-server -m {name} --jinja",
                system.unwrap_or_default()
            )
        } else {
            format!("llama-completion -m {name} -no-cnv -p {message}")
        };
        let version = if self.needs_new_ollama {
            " 0.30 or newer"
        } else {
            ""
        };
        format!(
            "With llama.cpp:\n\n```sh\n{llama}\n```\n\n\
             With Ollama{version}:\n\n```sh\nollama create {stem} -f {stem}.Modelfile\nollama run {stem} {message}\n```"
        )
    }

    fn python(&self) -> String {
        let place = json!(self.name).to_string();
        let mut text = String::new();
        let mut lines = Vec::new();
        let mut arguments = Map::new();
        let import = format!(
            "from transformers import {}, AutoTokenizer\n",
            self.auto_class
        );

        if self.form == ExportKind::Adapter {
            if self.base_on_hub().is_none() {
                text = format!(
                    "Export the base model to a folder first: `tina export {}@base --out base`. llama.cpp's \
                     `convert_lora_to_gguf.py` reads it with `--base base`.\n\n",
                    self.config.run.name
                );
            }
            lines.extend(["from peft import PeftModel".to_owned(), import]);
            let mut base = json!(self.base()).to_string();
            if let Some(revision) = self.base_on_hub().and(self.revision()) {
                base += &format!(", revision={}", json!(revision));
            }
            let tokenizer = if self.has_tokenizer { &place } else { &base };
            lines.extend(load(self.auto_class, &base, tokenizer));
            lines.push(format!("model = PeftModel.from_pretrained(model, {place})"));
        } else {
            lines.push(import);
            lines.extend(load(self.auto_class, &place, &place));
        }

        // The base model's own sampling defaults apply, unless the export has replaced them.
        if self.form == ExportKind::Adapter || !self.has_sampling_defaults {
            arguments = self.sampling.generation_config();
        }
        let mut arguments = keywords(&arguments);
        if !self.config.sampling.stop.is_empty() {
            arguments += &format!(
                ", stop_strings={}, tokenizer=tokenizer",
                json!(self.config.sampling.stop)
            );
        }

        lines.push(self.python_inputs());
        lines.push(format!("answer = model.generate(**inputs{arguments})"));
        lines.push("print(tokenizer.decode(answer[0, inputs[\"input_ids\"].shape[1] :], skip_special_tokens=True))".to_owned());
        format!("{text}```python\n{}\n```", lines.join("\n"))
    }

    fn python_inputs(&self) -> String {
        let request = self.request();
        if !self.config.data.chat {
            let text = json!(request.last_message());
            return format!("inputs = tokenizer({text}, return_tensors=\"pt\")");
        }
        let mut variables = Map::new();
        if !request.tools.is_empty() {
            variables.insert("tools".to_owned(), request.tools.clone().into());
        }
        if !self.has_template {
            variables.extend(self.prompt.carried.variables.clone());
        }
        format!(
            "messages = {}\ninputs = tokenizer.apply_chat_template(\n    messages{}, \
             add_generation_prompt=True, return_dict=True, return_tensors=\"pt\"\n)",
            python_literal(&request.json_messages().into()),
            keywords(&variables)
        )
    }

    /// Returns the base model's name. Other programs can load it by name only if it is on the Hub.
    fn base(&self) -> String {
        self.base_on_hub().unwrap_or_else(|| "base".to_owned())
    }

    /// The Hub's copy lacks a longer context, which an export of the base model has.
    fn base_on_hub(&self) -> Option<String> {
        if self.config.model.context_length.is_some() {
            return None;
        }
        self.repository()
    }

    fn vllm(&self) -> String {
        let name = &self.name;
        let rank = self.config.lora.rank.next_power_of_two().max(VLLM_MIN_RANK);
        let mut command = format!(
            "vllm serve {} --enable-lora --max-lora-rank {rank} --lora-modules {name}={name} --generation-config vllm",
            self.base()
        );
        if let Some(revision) = self.base_on_hub().and(self.revision()) {
            command += &format!(" --revision {revision}");
        }
        if self.has_template {
            command += &format!(" --chat-template {name}/chat_template.jinja");
        }
        format!("With vLLM:\n\n```sh\n{command}\n```")
    }
}

/// `model` and `tokenizer` are the arguments of `from_pretrained`.
fn load(auto_class: &str, model: &str, tokenizer: &str) -> [String; 2] {
    [
        format!("tokenizer = AutoTokenizer.from_pretrained({tokenizer})"),
        format!("model = {auto_class}.from_pretrained({model})"),
    ]
}

/// Writes Python's keyword arguments, each after a comma.
fn keywords(arguments: &Map<String, Value>) -> String {
    let keyword = |(name, value)| format!(", {name}={}", python_literal(value));
    arguments.iter().map(keyword).collect()
}

fn python_literal(value: &Value) -> String {
    match value {
        Value::Null => "None".to_owned(),
        Value::Bool(true) => "True".to_owned(),
        Value::Bool(false) => "False".to_owned(),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(python_literal).collect();
            format!("[{}]", items.join(", "))
        }
        Value::Object(fields) => {
            let field = |(name, value)| format!("{}: {}", json!(name), python_literal(value));
            let fields: Vec<String> = fields.iter().map(field).collect();
            format!("{{{}}}", fields.join(", "))
        }
        Value::Number(_) | Value::String(_) => value.to_string(),
    }
}
