//! Finds the Python code in a completion. The sandbox chooses among the blocks, because that takes
//! a Python parser.

use tina_reply::ParsedReply;

/// The labels of fences that may hold the solution.
const LANGUAGES: [&str; 6] = ["", "python", "python3", "py", "py3", "python2"];
/// The words with which the code in a reply without fences begins.
const CODE_STARTS: [&str; 5] = ["def ", "class ", "import ", "from ", "@"];

/// Returns the fenced blocks outside the reasoning, or else the reply from where its code begins.
pub fn code_blocks(reply: &ParsedReply<'_>) -> Vec<String> {
    let Some(reply) = reply.answer_from_last_tags() else {
        return Vec::new();
    };
    let reply = reply.replace("\r\n", "\n");
    let mut blocks = fenced_blocks(&reply).unwrap_or_else(|| vec![unfenced(&reply)]);
    blocks.retain(|block| !block.trim().is_empty());
    blocks
}

/// Splits a line that opens a block into its fence and its language. A fence may follow text, as in
/// `<answer>```python`.
fn opening(line: &str) -> Option<(&str, String)> {
    let start = line.find("```").or_else(|| line.find("~~~"))?;
    let rest = &line[start..];
    let label = rest.trim_start_matches(['`', '~']);
    // Fences within one line quote a word.
    if label.contains("```") {
        return None;
    }
    let language = label
        .trim()
        .split([' ', ':', '{'])
        .next()
        .unwrap_or_default();
    Some((&rest[..rest.len() - label.len()], language.to_lowercase()))
}

/// Returns the blocks of Python, or `None` if there is no fence. The last one may be unclosed.
fn fenced_blocks(reply: &str) -> Option<Vec<String>> {
    let mut blocks = Vec::new();
    let mut has_fence = false;
    let mut lines = reply.lines();
    while let Some(line) = lines.next() {
        let Some((fence, language)) = opening(line) else {
            continue;
        };
        has_fence = true;
        let next_fence = lines
            .clone()
            .find(|line| line.trim_start().starts_with(fence));
        let is_closed_on_own_line = next_fence.is_some_and(|line| line.trim() == fence);
        let mut code = Vec::new();
        for line in lines.by_ref() {
            if line.trim_start().starts_with(fence) {
                break;
            }
            // Models sometimes close the fence on the last line of code.
            let end = line.trim_end().trim_end_matches("</answer>");
            match end.strip_suffix(fence) {
                Some(last) if !is_closed_on_own_line => {
                    code.push(last);
                    break;
                }
                _ => code.push(line),
            }
        }
        if LANGUAGES.contains(&language.as_str()) {
            blocks.push(dedented(&code));
        }
    }
    has_fence.then_some(blocks)
}

fn dedented(lines: &[&str]) -> String {
    let indent = |line: &&str| line.len() - line.trim_start_matches([' ', '\t']).len();
    let filled = lines.iter().filter(|line| !line.trim().is_empty());
    let shared = filled.map(indent).min().unwrap_or(0);
    let lines: Vec<&str> = lines
        .iter()
        .map(|line| line.get(shared..).unwrap_or_default())
        .collect();
    lines.join("\n")
}

/// Returns the content of the answer tags, without any prose before the first definition. A reply
/// that begins with indentation continues the code of its prompt.
fn unfenced(reply: &str) -> String {
    let tagged = ["<answer>", "<code>", "<solution>"]
        .iter()
        .find_map(|tag| reply.rsplit_once(tag));
    let text = tagged.map_or(reply, |(_, inside)| {
        inside.split("</").next().unwrap_or(inside)
    });
    let lines: Vec<&str> = text.lines().collect();
    let is_code = |line: &&str| CODE_STARTS.iter().any(|start| line.starts_with(start));
    let is_prose = |line: &&str| line.starts_with(char::is_uppercase) && !line.contains('=');
    let start = lines.iter().position(is_code).unwrap_or(0);
    let prose = lines[..start].iter().rposition(is_prose);
    lines[prose.map_or(0, |last| last + 1)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code_blocks(completion: &str, prompt: &str) -> Vec<String> {
        super::code_blocks(&ParsedReply::without_template(completion, prompt))
    }

    #[test]
    fn code_is_found_in_any_fence_or_without_one() {
        for completion in [
            "```python\nx = 1\n```",
            "```bash\nls\n```\nThen:\n~~~Python3 title=a\r\nx = 1\r\n~~~",
            "1. Write:\n   ```py\n   x = 1\n   ```",
            "<think>```python\nx = 0\n```</think><answer>```python\nx = 1```</answer>",
            "Use ```x``` so:\n```\nx = 1",
            "x = 1",
            "<answer>x = 1</answer>",
        ] {
            assert_eq!(code_blocks(completion, ""), ["x = 1"], "{completion}");
        }
        assert_eq!(code_blocks("```py\n# ```\nx\n```", ""), ["# ```\nx"]);
        assert_eq!(code_blocks("Here it is:\nimport re", ""), ["import re"]);
        assert_eq!(
            code_blocks("````python\nx = '''\n```\n'''\n````", ""),
            ["x = '''\n```\n'''"]
        );
    }

    #[test]
    fn unfinished_reasoning_and_empty_blocks_have_no_code() {
        assert!(code_blocks("<think>```python\nx = 1\n```", "").is_empty());
        assert!(code_blocks("```python\nx = 1\n```", "Solve it.<think>\n").is_empty());
        assert!(code_blocks("```python\n```", "").is_empty());
    }
}
