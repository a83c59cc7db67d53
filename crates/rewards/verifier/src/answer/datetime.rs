//! Dates and times of day.

use std::borrow::Cow;

use regex::Captures;

use super::numerals;
use crate::pattern::{captured, patterns};

// These are parts of the `DATE` pattern.
const MONTH: &str = concat!(
    "(jan(?:uary)?|feb(?:ruary)?|mar(?:ch)?|apr(?:il)?|may|june?|july?",
    "|aug(?:ust)?|sept?(?:ember)?|oct(?:ober)?|nov(?:ember)?|dec(?:ember)?)",
);
const DAY: &str = r"(\d{1,2})(?:st|nd|rd|th)?";
const YEAR: &str = r"(?:,? (\d{4}))?";

patterns! {
    /// Captures the parts of a date, as in `2024-12-25`, `25.12.2024`, `5th of March` or `March 5,
    /// 2024`.
    DATE = &format!(
        concat!(
            r"(?i)\b(?:(\d{{4}})[-/.](\d\d?)[-/.](\d\d?)",
            r"|(\d\d?)[-/.](\d\d?)[-/.](\d{{4}})",
            r"|{day}(?: of)? {month}\b\.?{year}",
            r"|{month}\.? {day}{year})",
            r"(?:\b|T)",
        ),
        day = DAY,
        month = MONTH,
        year = YEAR,
    );

    /// Captures a time of day that is all of the text after a date.
    /// Example: `, at 8:30 pm`.
    TIME_AFTER_DATE = concat!(
        r"(?i)^(?:,?\s+(?:at\s+)?)?",
        r"(\d\d?(?:(?::\d\d)+(?:\.\d+)?(?:\s?[ap]\.?m\b)?|\s?[ap]\.?m\b))\s*",
        r"(?:z|utc|\+00:?00)?\.?$",
    );

    /// Captures a time of day at the end of the text before a date.
    /// Example: "8:30 pm on Monday, ", before `March 5`.
    TIME_BEFORE_DATE = r"(?i)\b(\d\d?(?::\d\d)*(?:\s?[ap]\.?m\.?)?),? on (?:\w+,? )?$";

    /// Captures the hour, minute, second, half of the day and "o'clock" of a time that no other
    /// number follows.
    /// Example: `3:30 p.m.`.
    LEADING_TIME_OF_DAY = concat!(
        r"^(\d{1,2})(?:\s*:\s*(\d\d))?(?::(\d\d)(?:\.\d+)?)?\s*",
        r"(?:([ap])\.?\s?m\b\.?|(o'clock))?(?:$|[\s,.;])\D*$",
    );

    /// Matches noon, midnight or a time that is relative to an hour.
    /// Example: `half past nine`.
    TIME_IN_WORDS = concat!(
        r"(?i)\b(?:(?:12(?::00)? |twelve )?(?:(noon|midday)|midnight)",
        r"|(from )?(?:a )?(half|quarter|five|ten|twenty(?:[- ]five)?|\d?[05])(?: minutes)?",
        r"[- ](?:(past|after)|to|before) (\w+))\b",
    );
}

/// A date: `March 5`, `2024-12-25`, `25.12.2024`, `2024-12-25T08:30:00Z`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Date {
    year: Option<u32>,
    /// The month and the day.
    parts: [u32; 2],
    /// True if month and day are ambiguous and may be swapped, as in `3/5/2024`.
    may_swap: bool,
    /// The time of day. Midnight is ignored, because tables use it for dates without a time.
    time: Option<Clock>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Clock {
    seconds: u32,
    /// True if the text makes clear whether the time is a.m. or p.m.
    certain: bool,
}

const MONTHS: &str = "jan feb mar apr may jun jul aug sep oct nov dec";

impl Date {
    /// Returns the last date in a text, and whether the text contains nothing else. Returns `None`
    /// if the text contains "or".
    pub(super) fn find(text: &str) -> Option<(Self, bool)> {
        let found = DATE.captures_iter(text).last()?;
        if text.contains(" or ") {
            return None;
        }
        let (start, end) = (found.get_match().start(), found.get_match().end());
        let remainder = text[end..].trim_end();
        let time = captured(&TIME_AFTER_DATE, remainder);
        let whole = start == 0 && (time.is_some() || remainder.trim_matches('.').is_empty());
        let time = time.or_else(|| captured(&TIME_BEFORE_DATE, &text[..start]));
        let time = time.and_then(Clock::read).filter(|time| time.seconds > 0);
        let number = |at: usize| found.get(at)?.as_str().parse::<u32>().ok();
        let month = |at: usize| {
            let name = found.get(at)?.as_str().get(..3)?.to_lowercase();
            Some(MONTHS.find(&name)? as u32 / 4 + 1)
        };
        let (year, month, day) = match (number(1), number(6)) {
            (None, None) => match month(8) {
                Some(month) => (number(9), month, number(7)?),
                None => (number(12), month(10)?, number(11)?),
            },
            (None, year) => (year, number(4)?, number(5)?),
            (year, _) => (year, number(2)?, number(3)?),
        };
        // `25.12.2024` begins with the day.
        let parts = if month > 12 {
            [day, month]
        } else {
            [month, day]
        };
        let turns = number(6).is_some() && month <= 12 && day <= 12;
        let fits = (1..=12).contains(&parts[0]) && (1..=31).contains(&parts[1]);
        let date = Self {
            year,
            parts,
            may_swap: turns,
            time,
        };
        fits.then_some((date, whole))
    }

    /// Returns whether `other` matches this date. `other` may also specify a year or a time that
    /// this date lacks.
    pub(super) fn is(&self, other: &Self) -> bool {
        let [month, day] = other.parts;
        let turned = (self.may_swap || other.may_swap) && self.parts == [day, month];
        let is_time = |time: Clock| other.time.is_some_and(|other| time.is(other));
        (self.year.is_none() || self.year == other.year)
            && (turned || self.parts == other.parts)
            && self.time.is_none_or(is_time)
    }
}

impl Clock {
    /// Parses the time at the start of a text, such as `3:30`, `3 p.m.` or `noon`, if no other
    /// number follows. Note that a ratio can look like a time.
    pub(super) fn read(text: &str) -> Option<Self> {
        let text = in_digits(text)
            .to_lowercase()
            .replace("in the morning", "a.m.")
            .replace("in the afternoon", "p.m.")
            .replace("in the evening", "p.m.");
        let found = LEADING_TIME_OF_DAY.captures(&text)?;
        let number = |at: usize| found.get(at)?.as_str().parse::<u32>().ok();
        let (hours, minutes) = (number(1)?, number(2));
        let half = found.get(4).map(|half| half.as_str());
        let is_bare_number = half.is_none() && found.get(5).is_none();
        if hours > 24 || minutes.map_or(is_bare_number, |minutes| minutes > 59) {
            return None;
        }
        let hours = match half {
            Some(half) => hours % 12 + if half == "p" { 12 } else { 0 },
            None => hours % 24,
        };
        Some(Self {
            seconds: 3600 * hours + 60 * minutes.unwrap_or(0) + number(3).unwrap_or(0),
            certain: half.is_some() || !(1..=12).contains(&hours) || number(3).is_some(),
        })
    }

    /// Returns whether two times match. They are compared modulo 12 hours unless both specify a.m.
    /// or p.m.
    pub(super) fn is(self, other: Self) -> bool {
        let half = 12 * 3600;
        self.seconds == other.seconds
            || !(self.certain && other.certain) && self.seconds % half == other.seconds % half
    }
}

/// Rewrites times of day as digits: `half past nine` becomes `9:30`, and `noon` becomes `12:00 pm`.
pub(super) fn in_digits(text: &str) -> Cow<'_, str> {
    TIME_IN_WORDS.replace_all(text, |found: &Captures<'_>| {
        let number = |at: usize| match found.get(at)?.as_str().to_lowercase().as_str() {
            "half" => Some(30),
            "quarter" => Some(15),
            word => numerals::in_digits(word).parse::<i32>().ok(),
        };
        match (number(3), number(5)) {
            _ if found.get(1).is_some() => "12:00 pm".to_owned(),
            _ if found.get(3).is_none() => "12:00 am".to_owned(),
            // `from ten to five` is a range, not the time 4:50.
            (Some(minutes @ 1..60), Some(hour @ 1..=24)) if found.get(2).is_none() => {
                match found.get(4) {
                    Some(_) => format!("{hour}:{minutes:02}"),
                    None => format!("{}:{:02}", (hour + 10) % 12 + 1, 60 - minutes),
                }
            }
            _ => found[0].to_owned(),
        }
    })
}
