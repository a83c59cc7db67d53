//! What the environment says that the terminal can show.

use std::env;

/// Whether the terminal has an alternate screen, and shows the characters of a chart.
pub(crate) fn has_full_screen() -> bool {
    has_alternate_screen(&env::var("TERM").unwrap_or_default()) && shows_unicode()
}

pub(crate) fn shows_unicode() -> bool {
    let names = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter();
    let mut locales = names.filter_map(|name| env::var(name).ok());
    // Containers often set no locale, and are used from terminals that have UTF-8.
    locales
        .find(|locale| !locale.is_empty())
        .is_none_or(|locale| is_unicode(&locale))
}

/// Terminal emulators have one. Consoles and serial lines don't, so a view would erase what they show.
fn has_alternate_screen(term: &str) -> bool {
    let family = term.split(['-', '.', '+']).next().unwrap_or_default();
    let family = family.trim_end_matches(|character: char| character.is_ascii_digit());
    !["dumb", "unknown", "vt", "linux", "ansi", "cons", "sun"].contains(&family)
}

fn is_unicode(locale: &str) -> bool {
    locale.to_lowercase().replace('-', "").contains("utf8")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emulators_have_an_alternate_screen_and_consoles_do_not() {
        for term in [
            "xterm-256color",
            "screen.linux",
            "tmux",
            "vte",
            "foot",
            "konsole",
        ] {
            assert!(has_alternate_screen(term), "{term}");
        }
        for term in [
            "dumb",
            "vt100",
            "vt220-8bit",
            "linux",
            "linux-16color",
            "cons25",
        ] {
            assert!(!has_alternate_screen(term), "{term}");
        }
    }

    #[test]
    fn a_locale_names_its_encoding() {
        for locale in ["C.UTF-8", "de_DE.utf8@euro", "UTF-8"] {
            assert!(is_unicode(locale), "{locale}");
        }
        for locale in ["C", "POSIX", "en_US", "ja_JP.eucJP"] {
            assert!(!is_unicode(locale), "{locale}");
        }
    }
}
