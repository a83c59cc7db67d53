//! Dates and times of day.

use std::borrow::Cow;

use std::sync::LazyLock;

use regex::{Captures, Regex, regex};

use crate::math::pattern;

use super::numerals;

/// A date: `March 5`, `2024-12-25`, `25.12.2024`, `2024-12-25T08:30:00Z`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Date {
    year: Option<u32>,
    /// Month and day; of `3/5/2024` in either order.
    parts: [u32; 2],
    turns: bool,
    /// The time of day behind it, but for midnight, which tables write where there is none.
    time: Option<Clock>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Clock {
    seconds: u32,
    /// Whether it was said which half of the day.
    certain: bool,
}

/// What says which half of the day a time is in.
const HALVES: &str = "in the morning=a.m./in the afternoon=p.m./in the evening=p.m.";
const MONTHS: &str = "jan feb mar apr may jun jul aug sep oct nov dec";

impl Date {
    /// The last date in a text, and whether the text is nothing else. None where "or" stands in it.
    pub(super) fn find(text: &str) -> Option<(Self, bool)> {
        const MONTH: &str = "(jan(?:uary)?|feb(?:ruary)?|mar(?:ch)?|apr(?:il)?|may|june?|july?|\
                aug(?:ust)?|sept?(?:ember)?|oct(?:ober)?|nov(?:ember)?|dec(?:ember)?)";
        const DAY: &str = r"(\d{1,2})(?:st|nd|rd|th)?";
        const YEAR: &str = r"(?:,? (\d{4}))?";
        static DATE: LazyLock<Regex> = LazyLock::new(|| {
            pattern(&format!(
                r"(?i)\b(?:(\d{{4}})[-/.](\d\d?)[-/.](\d\d?)|(\d\d?)[-/.](\d\d?)[-/.](\d{{4}})|{DAY}(?: of)? {MONTH}\b\.?{YEAR}|{MONTH}\.? {DAY}{YEAR})(?:\b|T)"
            ))
        });
        let time = regex!(
            r"(?i)^(?:,?\s+(?:at\s+)?)?(\d\d?(?:(?::\d\d)+(?:\.\d+)?(?:\s?[ap]\.?m\b)?|\s?[ap]\.?m\b))\s*(?:z|utc|\+00:?00)?\.?$"
        );
        let found = DATE.captures_iter(text).last();
        let found = found.filter(|_| !text.contains(" or "))?;
        let behind = text.get(found.get(0)?.end()..)?.trim_end();
        let time = time.captures(behind);
        let whole =
            found.get(0)?.start() == 0 && (time.is_some() || behind.trim_matches('.').is_empty());
        let before = regex!(r"(?i)\b(\d\d?(?::\d\d)*(?:\s?[ap]\.?m\.?)?),? on (?:\w+,? )?$");
        let time = time.or_else(|| before.captures(text.get(..found.get(0)?.start())?));
        let time = time.and_then(|time| Clock::read(&time[1]));
        let time = time.filter(|time| time.seconds > 0);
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
        let mut parts = [month, day];
        if month > 12 {
            parts.reverse();
        }
        let turns = number(6).is_some() && month <= 12 && day <= 12;
        let fits = (1..=12).contains(&parts[0]) && (1..=31).contains(&parts[1]);
        let date = Self {
            year,
            parts,
            turns,
            time,
        };
        fits.then_some((date, whole))
    }

    /// Whether another date is this one; it may say the year and the time where this doesn't.
    pub(super) fn is(&self, other: &Self) -> bool {
        let [month, day] = other.parts;
        let turned = (self.turns || other.turns) && self.parts == [day, month];
        let is_time = |time: Clock| other.time.is_some_and(|other| time.is(other));
        (self.year.is_none() || self.year == other.year)
            && (turned || self.parts == other.parts)
            && self.time.is_none_or(is_time)
    }
}

impl Clock {
    /// The time that a text begins with, if no other number follows: `3:30`, `3 p.m.`, `noon`. A ratio may
    /// look like the first.
    pub(super) fn read(text: &str) -> Option<Self> {
        let clock = regex!(
            r"^(\d{1,2})(?:\s*:\s*(\d\d))?(?::(\d\d)(?:\.\d+)?)?\s*(?:([ap])\.?\s?m\b\.?|(o'clock))?(?:$|[\s,.;])\D*$"
        );
        let mut text = in_digits(text).to_lowercase();
        for (name, half) in HALVES.split('/').filter_map(|half| half.split_once('=')) {
            text = text.replace(name, half);
        }
        let found = clock.captures(&text)?;
        let number = |at: usize| found.get(at)?.as_str().parse::<u32>().ok();
        let (hours, minutes) = (number(1)?, number(2));
        let half = found.get(4).map(|half| half.as_str());
        let said = half.or(found.get(5).map(|said| said.as_str()));
        if hours > 24 || minutes.map_or(said.is_none(), |minutes| minutes > 59) {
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

    /// Whether two times are the same, as far as it was said which half of the day they are in.
    pub(super) fn is(self, other: Self) -> bool {
        let half = 12 * 3600;
        self.seconds == other.seconds
            || !(self.certain && other.certain) && self.seconds % half == other.seconds % half
    }
}

/// A text with its times of day in digits: `9:30` for `half past nine`, `12:00 pm` for `noon`.
pub(super) fn in_digits(text: &str) -> Cow<'_, str> {
    let clock = regex!(
        r"(?i)\b(?:(?:12(?::00)? |twelve )?(?:(noon|midday)|midnight)|(from )?(?:a )?(half|quarter|five|ten|twenty(?:[- ]five)?|\d?[05])(?: minutes)?[- ](?:(past|after)|to|before) (\w+))\b"
    );
    clock.replace_all(text, |found: &Captures<'_>| {
        let number = |at: usize| {
            let word = found.get(at)?.as_str().to_lowercase();
            let minutes = [("half", 30), ("quarter", 15)];
            let known = minutes.iter().find(|(name, _)| *name == word);
            known.map_or_else(
                || numerals::in_digits(&word).parse().ok(),
                |known| Some(known.1),
            )
        };
        match (number(3), number(5)) {
            _ if found.get(1).is_some() => "12:00 pm".to_owned(),
            _ if found.get(3).is_none() => "12:00 am".to_owned(),
            // `from ten to five` are two times.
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
