//! Repairs unescaped backslashes in hand-written JSON. Without this, `"\frac{1}{2}"` would parse as
//! a form feed followed by `rac{1}{2}`. That is valid JSON, so the repair applies unasked only to a row
//! that doesn't parse.

use std::borrow::Cow;

/// LaTeX commands that begin with `t`, `n` or `r`. In JSON, `\times` would parse as a tab followed
/// by `imes`, but the author almost certainly meant the LaTeX command.
const COMMANDS: &str = "\
    theta times text textbf textit textrm texttt tfrac tilde triangle therefore tau neq nabla neg notin nmid rho right \
    rightarrow rangle rceil rfloor";

/// Text from a PDF has form feeds before ordinary words, so only these make valid JSON doubtful.
const FORM_FEED_AND_BACKSPACE_COMMANDS: &str = "\
    frac forall flat frown fbox boxed beta begin binom bar bmod bigg big bigcup bigcap bot bullet because bf boldsymbol backslash";

/// Escapes the literal backslashes in a JSON text. A backslash is literal if it doesn't start a
/// valid JSON escape, if it starts a known LaTeX command, or if `\b` or `\f` is followed by a
/// letter.
pub(crate) fn escape_backslashes(text: &[u8]) -> Cow<'_, [u8]> {
    let (mut out, mut copied, mut at) = (Vec::new(), 0, 0);
    while let Some(next) = text[at..].iter().position(|byte| *byte == b'\\') {
        let mark = at + next;
        at = mark + 2;
        let Some((letter, rest)) = text[mark + 1..].split_first() else {
            break;
        };
        if *letter == b'\'' {
            // `\'` is valid in Python and JavaScript but not in JSON, so drop the backslash.
            out.extend_from_slice(&text[copied..mark]);
            copied = mark + 1;
        } else if is_literal_backslash(*letter, rest) {
            out.extend_from_slice(&text[copied..=mark]);
            copied = mark;
        }
    }
    match copied {
        0 => text.into(),
        _ => {
            out.extend_from_slice(&text[copied..]);
            out.into()
        }
    }
}

/// Returns whether valid JSON has an escape that was probably meant as a LaTeX command. Code has
/// lines that start with `eq` or `mid`, so a line break or an indentation counts only in a formula.
pub(crate) fn looks_like_latex(text: &[u8]) -> bool {
    let mut is_in_formula = false;
    let mut is_indenting = false;
    let mut at = 0;
    while let Some(skipped) = memchr::memchr3(b'\\', b'$', b'"', &text[at..]) {
        let mark = at + skipped;
        at = mark + 1;
        is_indenting &= text[mark - skipped..mark].iter().all(|byte| *byte == b' ');
        if text[mark] != b'\\' {
            is_in_formula = text[mark] == b'$' && !is_in_formula && is_closed(&text[at..]);
            is_indenting = text[mark] == b'"';
            continue;
        }

        let Some((&letter, rest)) = text[at..].split_first() else {
            break;
        };
        at += 1;
        is_indenting = letter == b'n' || letter == b't' && is_indenting;
        // An answer such as `\text{yes}` starts its string.
        let word = rest.iter().take_while(|byte| byte.is_ascii_alphabetic());
        let has_argument = rest.get(word.count()) == Some(&b'{');
        let is_command = match letter {
            b'b' | b'f' if !has_argument => {
                is_one_of(FORM_FEED_AND_BACKSPACE_COMMANDS, letter, rest)
            }
            _ => is_literal_backslash(letter, rest),
        };
        if (is_in_formula || has_argument || !is_indenting) && is_command {
            return true;
        }
    }
    false
}

/// Returns whether the backslash before `letter` is literal. `rest` is the text after `letter`.
fn is_literal_backslash(letter: u8, rest: &[u8]) -> bool {
    match letter {
        b'"' | b'\\' | b'/' => false,
        b'u' => rest.len() < 4 || !rest[..4].iter().all(u8::is_ascii_hexdigit),
        b'b' | b'f' => rest.first().is_some_and(u8::is_ascii_alphabetic),
        b'n' | b'r' | b't' => is_one_of(COMMANDS, letter, rest),
        _ => true,
    }
}

/// Returns whether `letter` and the letters at the start of `rest` spell one of `commands`.
fn is_one_of(commands: &str, letter: u8, rest: &[u8]) -> bool {
    let is_letter = |byte: &&u8| byte.is_ascii_alphabetic();
    let word = &rest[..rest.iter().take_while(is_letter).count()];
    let mut commands = commands.split(' ').map(str::as_bytes);
    commands.any(|command| command[0] == letter && command[1..] == *word)
}

/// Returns whether another `$` follows in the same string.
fn is_closed(rest: &[u8]) -> bool {
    memchr::memchr2(b'$', b'"', rest).is_some_and(|at| rest[at] == b'$')
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn latex_is_suspected_and_code_is_not() {
        for text in [
            r#""\frac12""#,
            r#""2 \times 3""#,
            r#""$a \neq b$""#,
            r#""\text{no}""#,
        ] {
            assert!(looks_like_latex(text.as_bytes()), "{text}");
        }
        for text in [
            r#""x = 2\neq1 = x + 1\nmid = 3""#,
            r#""if a:\n\t\text = 1""#,
            r#"["$5", "a\nmid"]"#,
            r#""page one\fpage two""#,
            r#""echo $HOME\nmid=3""#,
            r#""$\\frac12 \\neq 1$\nmid""#,
        ] {
            assert!(!looks_like_latex(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn only_backslashes_that_stand_for_themselves_are_doubled() {
        for (text, fixed) in [
            (
                r#""\frac{1}{2} \theta \boxed{7}""#,
                r#""\\frac{1}{2} \\theta \\boxed{7}""#,
            ),
            (
                r#""\pi \right) \(x\) \underline{a}""#,
                r#""\\pi \\right) \\(x\\) \\underline{a}""#,
            ),
            (r#""don\'t""#, r#""don't""#),
        ] {
            assert_eq!(
                escape_backslashes(text.as_bytes()),
                fixed.as_bytes(),
                "{text}"
            );
        }
        for correct in [
            r#""a\tb \"c\" \\frac \u00e9 \n- one\r\ntext\f""#,
            "{}",
            r"\",
        ] {
            assert_matches!(
                escape_backslashes(correct.as_bytes()),
                Cow::Borrowed(_),
                "{correct}"
            );
        }
    }
}
