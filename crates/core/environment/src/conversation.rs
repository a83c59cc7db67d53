//! Records the model calls of a multi-turn episode and merges them into conversations for training.
//! This module does no I/O.
//!
//! Programs send the whole conversation with every call. If its text starts with an earlier prompt
//! and response, those tokens are reused as they were sampled, and only the rest is tokenized.
//! Retokenizing the response could produce tokens that the model never sampled.
//!
//! Reusing tokens in this way is exact, because a response either ends with the end-of-turn token
//! or is truncated just before the template adds one. Either way the boundary is a special token,
//! which the tokenizer never merges with text.
//!
//! If the chat template or the program drops earlier text (Qwen3's template drops reasoning), a new
//! conversation starts.

use std::collections::VecDeque;

use tina_proto::v1::{self, Conversation, Turn};

/// All model calls of an episode, in the order in which they completed.
#[derive(Debug, Default)]
pub(super) struct CallTree(Vec<RecordedCall>);

#[derive(Debug)]
struct RecordedCall {
    /// The index of the earlier model call whose conversation this call continues, if any.
    parent: Option<usize>,
    /// The prompt tokens that follow the parent call's response.
    context: Vec<u32>,
    response: v1::Completion,
    /// The grammar that constrained the response, or an empty string.
    grammar: String,
    /// The text of the whole conversation, including the response.
    text: String,
    delivered: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct CallPrompt {
    parent: Option<usize>,
    context: Vec<u32>,
    text: String,
}

impl CallTree {
    /// Builds the prompt tokens for a model call. If the prompt starts with the conversation of an
    /// earlier call, the tokens of the longest such conversation are reused. `text` is the output
    /// of the chat template, and `encode` tokenizes text.
    pub(super) fn prompt<E>(
        &self,
        text: &str,
        encode: impl FnOnce(&str) -> Result<Vec<u32>, E>,
    ) -> Result<CallPrompt, E> {
        let calls = self.0.iter().enumerate();
        let begin_it =
            calls.filter(|(_, call)| text.len() > call.text.len() && text.starts_with(&call.text));
        let parent = begin_it.max_by_key(|(_, call)| call.text.len());
        let known = parent.map_or(0, |(_, call)| call.text.len());
        Ok(CallPrompt {
            parent: parent.map(|(index, _)| index),
            context: encode(&text[known..])?,
            text: text.to_owned(),
        })
    }

    pub(super) fn tokens(&self, prompt: &CallPrompt) -> Vec<u32> {
        let mut parts = vec![&prompt.context[..]];
        let mut next = prompt.parent;
        while let Some(call) = next.and_then(|index| self.0.get(index)) {
            parts.extend([&call.response.tokens[..], &call.context]);
            next = call.parent;
        }
        parts.reverse();
        parts.concat()
    }

    /// Records the response to a prompt and returns the call's index. `text` is the response with
    /// special tokens, and `grammar` is the constraint that it was sampled with.
    pub(super) fn add(
        &mut self,
        prompt: CallPrompt,
        answer: v1::Completion,
        text: &str,
        grammar: &str,
    ) -> usize {
        self.0.push(RecordedCall {
            parent: prompt.parent,
            context: prompt.context,
            response: answer,
            grammar: grammar.to_owned(),
            text: prompt.text + text,
            delivered: false,
        });
        self.0.len() - 1
    }

    /// Records that the environment program has received the response to the model call at `index`.
    pub(super) fn deliver(&mut self, index: usize) {
        if let Some(call) = self.0.get_mut(index) {
            call.delivered = true;
        }
    }

    /// Returns, for each model call, the calls that continue its conversation. An extra last entry
    /// lists the calls that start a conversation. A call is omitted if the program neither received
    /// nor continued its response.
    fn children(&self) -> Vec<Vec<usize>> {
        let mut children = vec![Vec::new(); self.0.len() + 1];
        // Iterate in reverse, so that a call's children, which always come later, are known before
        // the call is visited.
        for (index, call) in self.0.iter().enumerate().rev() {
            if call.delivered || !children[index].is_empty() {
                children[call.parent.unwrap_or(self.0.len())].push(index);
            }
        }
        children
    }

    /// Removes and returns the children of a call, sorted by their tokens so that the order doesn't
    /// depend on timing.
    fn take_children(&self, children: &mut [Vec<usize>], of: usize) -> Vec<usize> {
        let key = |&index: &usize| {
            let call = &self.0[index];
            let answer = (&call.response.tokens, &call.grammar);
            (call.context.len(), &call.context, answer)
        };
        let mut own = std::mem::take(&mut children[of]);
        own.sort_by_key(key);
        // If several calls have identical prompts and responses, a follow-up call could belong to
        // any of them. Attach all follow-up calls to the first.
        for equal in own.chunk_by(|one, next| key(one) == key(next)) {
            for &other in &equal[1..] {
                let moved = std::mem::take(&mut children[other]);
                children[equal[0]].extend(moved);
            }
        }
        own
    }

    /// Merges all responses into one completion with its conversations. Each response is trained on
    /// in exactly one conversation. If a conversation forks, the second branch gets a copy of the
    /// shared prefix as context. The completion is truncated if any of its responses is.
    pub(super) fn into_completion(self) -> v1::Completion {
        let mut all = v1::Completion {
            finish_reason: v1::FinishReason::Stop.into(),
            ..v1::Completion::default()
        };
        let mut conversations = Vec::new();
        let mut children = self.children();
        let roots = self.take_children(&mut children, self.0.len()).into_iter();
        let mut open: VecDeque<(usize, Vec<u32>)> = roots.map(|root| (root, Vec::new())).collect();

        while let Some((first, before)) = open.pop_front() {
            let (mut turns, mut said) = (Vec::new(), before.clone());
            let mut next = Some(first);
            while let Some(index) = next {
                let call = &self.0[index];
                let read = if turns.is_empty() { &before[..] } else { &[] };
                turns.push(Turn {
                    context_tokens: [read, &call.context].concat(),
                    sampled_tokens: call.response.tokens.len() as u32,
                    form: call.grammar.clone(),
                });
                said.extend(call.context.iter().chain(&call.response.tokens));
                append_response(&mut all, &call.response);
                if call.response.finish_reason() == v1::FinishReason::Length {
                    all.set_finish_reason(v1::FinishReason::Length);
                }
                let mut others = self.take_children(&mut children, index).into_iter();
                next = others.next();
                open.extend(others.map(|other| (other, said.clone())));
            }
            conversations.push(Conversation { turns });
        }

        all.episode = Some(v1::Episode {
            conversations,
            reason: String::new(),
        });
        all
    }
}

/// Adds a turn of the model to the completion that holds all turns of its episode.
pub fn append_response(all: &mut v1::Completion, answer: &v1::Completion) {
    let begin = all.tokens.len() as u32;
    for span in &answer.versions {
        let last = all.versions.last();
        if last.is_none_or(|last| last.version != span.version) {
            all.versions.push(v1::VersionSpan {
                start: begin + span.start,
                version: span.version.clone(),
            });
        }
    }
    all.tokens.extend(&answer.tokens);
    all.logprobs.extend(&answer.logprobs);
    all.decode_seconds += answer.decode_seconds;
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    /// Records a call. Each byte is a token, and responses end with `.`.
    fn ask(calls: &mut CallTree, text: &str, answer: &str) -> usize {
        let encode = |text: &str| Ok::<_, Infallible>(text.bytes().map(u32::from).collect());
        let Ok(prompt) = calls.prompt(text, encode);
        assert_eq!(
            calls.tokens(&prompt),
            text.bytes().map(u32::from).collect::<Vec<_>>()
        );
        let tokens: Vec<u32> = answer.bytes().map(u32::from).collect();
        let version = Some(v1::PolicyVersion::new(answer.len() as u64 % 2, [0; 32]));
        let completion = v1::Completion {
            logprobs: vec![-1.0; tokens.len()],
            versions: vec![v1::VersionSpan { start: 0, version }],
            tokens,
            ..Default::default()
        };
        let number = calls.add(prompt, completion, answer, "");
        calls.deliver(number);
        number
    }

    /// Renders the conversations as text, with the responses in brackets.
    fn read(calls: CallTree) -> Vec<String> {
        let all = calls.into_completion();
        let text = |tokens: &[u32]| {
            tokens
                .iter()
                .map(|&token| char::from(token as u8))
                .collect()
        };
        let mut rest = &all.tokens[..];
        let episode = all.episode.unwrap().conversations.into_iter();
        let read = episode.map(|conversation| {
            let turns = conversation.turns.iter().map(|turn| {
                let (own, behind) = rest.split_at(turn.sampled_tokens as usize);
                rest = behind;
                let [context, answer]: [String; 2] = [text(&turn.context_tokens), text(own)];
                format!("{context}[{answer}]")
            });
            turns.collect::<String>()
        });
        let read = read.collect();
        assert!(rest.is_empty());
        read
    }

    #[test]
    fn a_conversation_goes_on_with_the_tokens_that_were_sampled() {
        let mut calls = CallTree::default();
        ask(&mut calls, "u:hi a:", "hello.");
        ask(&mut calls, "u:hi a:hello. u:sum a:", "4.");
        ask(&mut calls, "u:hi a:hello. u:sum a:4. u:bye a:", "bye.");
        assert_eq!(read(calls), ["u:hi a:[hello.] u:sum a:[4.] u:bye a:[bye.]"]);
    }

    #[test]
    fn edited_or_forked_history_starts_a_new_conversation_and_no_reply_is_trained_twice() {
        let mut calls = CallTree::default();
        ask(&mut calls, "q a:", "think x.");
        // The template drops the reasoning.
        ask(&mut calls, "q a:x. r a:", "y.");
        // The conversation forks, and the second branch is requested first.
        ask(&mut calls, "q a:x. r a:y. t a:", "2.");
        ask(&mut calls, "q a:x. r a:y. s a:", "1.");
        assert_eq!(
            read(calls),
            [
                "q a:[think x.]",
                "q a:x. r a:[y.] s a:[1.]",
                "q a:x. r a:y. t a:[2.]"
            ]
        );
    }

    #[test]
    fn an_answer_that_the_program_never_got_is_left_out() {
        let mut calls = CallTree::default();
        let lost = ask(&mut calls, "q a:", "lost.");
        calls.0[lost].delivered = false;
        ask(&mut calls, "q a:", "got.");
        let known = ask(&mut calls, "p a:", "late.");
        calls.0[known].delivered = false;
        // The response must have arrived, because the program continues from it.
        ask(&mut calls, "p a:late. a:", "on.");
        assert_eq!(read(calls), ["p a:[late.] a:[on.]", "q a:[got.]"]);
        assert_eq!(read(CallTree::default()), Vec::<String>::new());
    }

    #[test]
    fn it_doesn_t_matter_which_of_several_answers_at_once_came_first() {
        let asked = |order: [(&str, &str); 4]| {
            let mut calls = CallTree::default();
            for (text, answer) in order {
                ask(&mut calls, text, answer);
            }
            read(calls)
        };
        let (same, other, on) = (("q a:", "1."), ("q a:", "2."), ("q a:1. r a:", "3."));
        let expected = ["q a:[1.] r a:[3.]", "q a:[1.]", "q a:[2.]"];
        for order in [[same, on, other, same], [other, same, same, on]] {
            assert_eq!(asked(order), expected);
        }
    }

    #[test]
    fn policy_version_spans_are_recorded_across_turns() {
        let mut calls = CallTree::default();
        ask(&mut calls, "a:", "12");
        ask(&mut calls, "a:12 a:", "34");
        ask(&mut calls, "a:12 a:34 a:", "5");
        let all = calls.into_completion();
        let starts = all.versions.iter().map(|span| span.start);
        assert_eq!(starts.collect::<Vec<_>>(), [0, 4]);
        assert_eq!((all.tokens.len(), all.logprobs.len()), (5, 5));
    }
}
