//! Made-up chat templates, one for each way in which real ones write reasoning and tool calls.

use regex::regex;
use tina_model::ChatTemplate;

use crate::{
    ChatFormat,
    testing::{END, text_model_with},
};

#[derive(Clone, Copy, Debug)]
pub(super) struct Style {
    pub(super) name: &'static str,
    /// What the template writes for an assistant's message `m`, whose calls are `calls`.
    pub(super) reply: &'static str,
    /// What the generation prompt has after the header of the turn.
    pub(super) prefill: &'static str,
    pub(super) max_calls: usize,
}

const fn style(name: &'static str, reply: &'static str) -> Style {
    Style {
        name,
        reply,
        prefill: "",
        max_calls: 3,
    }
}

pub(super) const CHANNELS: Style = Style {
    max_calls: 1,
    ..style(
        "channels",
        "{% if m.thinking %}<|lane|>notes<|body|>{{ m.thinking }}<|over|><|im_start|>assistant{% endif %}\
         {% if calls %} for=kit.{{ calls[0].name }}<|lane|>action json<|body|>{{ calls[0].arguments | tojson }}<|yield|>\
         {% else %}<|lane|>reply<|body|>{{ m.content }}<|im_end|>{% endif %}",
    )
};

/// The token that ends the answer also ends the reasoning, and a call begins with its name.
pub(super) const MESSAGES: Style = style(
    "messages",
    "{% if m.reasoning %}<|muse|>{{ m.reasoning }}<|over|><|next|>{% endif %}\
     {% if m.content %}<|say|>{{ m.content }}<|over|>{% endif %}\
     {% for c in calls %}{% if m.content or not loop.first %}<|next|>{% endif %}\
     {{ c.name }}<|do|>{{ c.arguments | tojson }}<|over|>{% endfor %}<|im_end|>",
);

pub(super) const STYLES: [Style; 10] = [
    CHANNELS,
    MESSAGES,
    style(
        "marked strings",
        "{% macro write(v) %}{% if v is string %}<|q|>{{ v }}<|q|>{% elif v is mapping %}{{ '{' }}\
         {% for k, x in v.items() %}{{ k }}:{{ write(x) }}{{ '' if loop.last else ',' }}{% endfor %}{{ '}' }}\
         {% elif v is sequence %}[{% for x in v %}{{ write(x) }}{{ '' if loop.last else ',' }}{% endfor %}]\
         {% else %}{{ v | tojson }}{% endif %}{% endmacro %}\
         {% if m.reasoning %}<|aside|>idea {{ m.reasoning }}<|back|>{% endif %}{{ m.content }}\
         {% for c in calls %}<|use|>run:{{ c.name }}{{ write(c.arguments) }}<|used|>{% endfor %}<|im_end|>",
    ),
    Style {
        prefill: "<|mull|>",
        ..style(
            "keys and values",
            "<|mull|>{{ m.reasoning }}<|mulled|>{{ m.content }}{% for c in calls %}<act>{{ c.name }}\
             {% for k, v in c.arguments.items() %}<k>{{ k }}</k><v>{{ v if v is string else v | tojson }}</v>\
             {% endfor %}</act>{% endfor %}<|im_end|>",
        )
    },
    style(
        "typed elements",
        "{% if m.reasoning %}<think>{{ m.reasoning }}</think>{% endif %}{{ m.content }}\
         {% if calls %}{{ '\\n<jobs>\\n' }}{% for c in calls %}<job tool=\"{{ c.name }}\" n=\"{{ loop.index }}\">\
         {% for k, v in c.arguments.items() %}{{ '\\n' }}<with key=\"{{ k }}\" raw=\"{{ 'yes' if v is string else 'no' }}\">\
         {{ '\\n' }}{{ v if v is string else v | tojson }}{{ '\\n' }}</with>{% endfor %}</job>{% endfor %}</jobs>{% endif %}<|im_end|>",
    ),
    style(
        "python",
        "{% if m.reasoning %}<ponder>{{ m.reasoning }}</ponder>{% endif %}{{ m.content }}\
         {% if calls %}<script>{% for c in calls %}{{ c.name }}({% for k, v in c.arguments.items() %}\
         {{ k }}={{ v | tojson }}{{ '' if loop.last else ', ' }}{% endfor %}){{ '' if loop.last else '; ' }}\
         {% endfor %}</script>{% endif %}<|im_end|>",
    ),
    style(
        "name as key",
        "{% if m.reasoning %}<|inner|>{{ m.reasoning }}<|outer|>{% endif %}{{ m.content }}\
         {% if calls %}<|list|>[{% for c in calls %}{\"{{ c.name }}\": {{ c.arguments | tojson }}}\
         {{ '' if loop.last else ', ' }}{% endfor %}]<|listed|>{% endif %}<|im_end|>",
    ),
    style(
        "name after the arguments",
        "{% if m.reasoning %}<|plan|>{{ m.reasoning }}<|planned|>{% endif %}\
         {% if calls %}{{ m.content }}{% for c in calls %}<|step|>{\"input\": {{ c.arguments | tojson }}, \
         \"op\": \"{{ c.name }}\"}<|stepped|>{% endfor %}{% else %}<|text|>{{ m.content }}<|texted|>{% endif %}<|im_end|>",
    ),
    // It rejects a reply without reasoning, except those that the tests render themselves.
    Style {
        prefill: "<muse>",
        ..style(
            "reasoning required",
            "{% if m.reasoning_content is undefined and not m.tool_calls and m.content != '12' %}\
             {{ raise_exception('no reasoning') }}{% endif %}\
             <muse>{{ m.reasoning }}</muse>{{ m.content }}\
             {% for c in calls %}<|do|>{{ c.name }}:{{ loop.index0 }}{{ c.arguments | tojson }}<|done|>{% endfor %}<|im_end|>",
        )
    },
    style(
        "words",
        "{% if m.reasoning %}Scratch work: {{ m.reasoning }} [RESULT] {% endif %}{{ m.content }}\
         {% for c in calls %}[RUN] {{ c.name }} WITH {{ c.arguments | tojson }}{% endfor %}<|im_end|>",
    ),
];

/// Whether markers such as `<|over|>` are special tokens, which decoding would drop, or plain text.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Markers {
    Special,
    Text,
}

impl Style {
    pub(super) fn format(self, markers: Markers) -> ChatFormat {
        let source = [
            "{% for m in messages %}<|im_start|>{{ m.role }}{% if m.role == 'assistant' %}\
             {% set calls = (m.tool_calls or []) | map(attribute='function') | list %}",
            self.reply,
            "{% else %} {{ m.content }}<|im_end|>{% endif %}{% endfor %}\
             {% if add_generation_prompt %}<|im_start|>assistant",
            self.prefill,
            "{% endif %}",
        ]
        .concat();

        let found = regex!(r"<\|\w+\|>").find_iter(self.reply);
        let mut special: Vec<&str> = found.map(|marker| marker.as_str()).collect();
        special.retain(|marker| !marker.starts_with("<|im_"));
        // Without a token of its own, nothing could stop sampling after a call.
        special.retain(|marker| markers == Markers::Special || *marker == "<|yield|>");
        special.sort_unstable();
        special.dedup();

        let mut text = text_model_with(&special);
        text.stop_token_ids = vec![END];
        text.set_chat(Some(ChatTemplate::new(&source, &[]).unwrap()));
        ChatFormat::for_model(text)
    }
}
