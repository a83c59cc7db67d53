//! The chat template that an adapter was trained with. Tina records its digest, and other trainers
//! save the template itself in the adapter's folder.
//!
//! A command without a config uses a saved template. A config alone decides its prompts, so that they
//! don't depend on a folder that may be gone when the run resumes; a difference is then a warning.

use std::path::Path;

use tina_base::digest::{hex, sha256};
use tina_data::ProgressCallback;
use tina_model_files::{ChatTemplate, TextModel, source::SavedTemplate};

use crate::{folder::CHAT_TEMPLATE_FILE, open::RunError, provenance::Provenance};

/// Returns the template in the adapter's folder, unless it is the one that is `used`.
fn other_template(folder: &Path, used: Option<&str>) -> Result<Option<SavedTemplate>, RunError> {
    let saved = SavedTemplate::find(folder)?;
    Ok(saved.filter(|saved| {
        Some(without_final_newline(&saved.text)) != used.map(without_final_newline)
    }))
}

/// Jinja ignores this newline, and editors add it.
fn without_final_newline(template: &str) -> &str {
    template.strip_suffix('\n').unwrap_or(template)
}

/// Gives `text` the template in the folder of another trainer's adapter, if there is one.
pub(crate) fn install(
    folder: &Path,
    text: &mut TextModel,
    note: &ProgressCallback<'_>,
) -> Result<(), RunError> {
    let own = text.chat.as_ref().map(ChatTemplate::text);
    let Some(saved) = other_template(folder, own)? else {
        return Ok(());
    };

    let file = saved.file.display();
    let template = ChatTemplate::new(&saved.text, &text.special_tokens).map_err(|error| {
        RunError::Other(format!(
            "{file}: {error}; correct the template, or remove it to use the base model's"
        ))
    })?;
    text.set_chat(Some(template));
    note(format!(
        "using the adapter's own chat template, from {file}"
    ));
    Ok(())
}

/// Returns a warning if the adapter in `folder` was trained with another template than `used`.
pub fn template_warning(
    folder: &Path,
    provenance: Option<&Provenance>,
    used: Option<&str>,
) -> Option<String> {
    let source = match provenance {
        // The template that Tina exports also carries the run's prompt, so only the digest can tell.
        Some(provenance) => {
            let trained = provenance.chat_template_sha256.as_ref()?;
            if used.is_some_and(|used| hex(&sha256(used.as_bytes())) == *trained) {
                return None;
            }
            format!("the {CHAT_TEMPLATE_FILE} of its run")
        }
        None => match other_template(folder, used) {
            Ok(saved) => describe_file(&saved?.file),
            Err(error) => {
                return Some(format!(
                    "The adapter's chat template can't be checked: {error}."
                ));
            }
        },
    };

    let chat = if used.is_none() {
        "data.chat to true and "
    } else {
        ""
    };
    Some(format!(
        "The adapter {} was trained with another chat template than the one that is used now. To prompt \
         it as in training, set {chat}data.chat_template to {source}.",
        folder.display()
    ))
}

/// `data.chat_template` takes only a file that has nothing but the template.
fn describe_file(file: &Path) -> String {
    if file.extension().is_some_and(|ending| ending == "json") {
        return format!(
            "a file with the text of `chat_template` in {}",
            file.display()
        );
    }
    file.display().to_string()
}
