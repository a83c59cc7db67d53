//! Parses and converts units of measure.
//!
//! Ordinary words after a number (`42 cookies`) are ignored, but a unit of measure is significant:
//! 3 hours equal 180 minutes, not 3 minutes.

use std::{collections::HashMap, sync::LazyLock};

use num_traits::{One, Pow};
use regex::regex;

use crate::number::BigRational;

/// The names of each unit that takes prefixes, its symbol first, and how many of which others it is; a unit of nothing
/// else measures something of its own.
const METRIC: &str = "s sec second; m meter metre; g gm gram; l liter litre = 1/1000 m 3; mol mole; A amp ampere; \
    N newton = 1000 g m per s 2; J joule = 1 N m; W watt = 1 J per s; V volt = 1 W per A; Ω ohm = 1 V per A; \
    Pa pascal = 1 N per m 2; Hz hertz = 1 per s; T tesla; H henry; eV electronvolt; cal calorie; B byte";
const PREFIXES: &str = "k kilo 1000; M mega 1000000; G giga 1000000000; d deci 1/10; c centi 1/100; m milli 1/1000; \
    µ micro 1/1000000; n nano 1/1000000000";
/// Units without prefixes.
const OTHERS: &str = "min minute = 60 s; h hr hour = 3600 s; day = 24 h; week = 7 day; month; year yr = 12 month; \
    in inch = 254/100 cm; ft foot feet = 12 in; yd yard = 3 ft; mi mile = 1760 yd; mph = 1 mi per h; \
    lb pound = 45359237/100000 g; oz ounce = 1/16 lb; tonne = 1000 kg; gal gallon = 231 in 3; kWh = 3600 kJ; \
    dollar usd $; cent ¢ = 1/100 $; euro eur €; gbp £; yen jpy ¥; rupee inr ₹; degree deg ° \\degree; radian rad; \
    K kelvin; °c C celsius; °f F fahrenheit";

static NAMES: LazyLock<HashMap<String, Unit>> = LazyLock::new(|| {
    let mut names = HashMap::new();
    let number = |text: &str| text.parse().unwrap_or_else(|_| BigRational::one());
    for (units, prefixes) in [(METRIC, PREFIXES), (OTHERS, "")] {
        for unit in units.split("; ") {
            let (all, of) = unit.split_once(" = ").unwrap_or((unit, "1 "));
            let (times, of) = of.split_once(' ').unwrap_or_default();
            let (kinds, size) = (vec![(all, 1)], BigRational::one());
            let mut unit = Unit::of_names(of, &names).unwrap_or(Unit { kinds, size });
            unit.size *= number(times);
            for (at, name) in all.split(' ').enumerate() {
                for prefix in prefixes.split("; ").filter(|prefix| !prefix.is_empty()) {
                    let mut parts = prefix.split(' ');
                    let (symbol, long) = (parts.next(), parts.next());
                    let prefix = if at == 0 { symbol } else { long }.unwrap_or_default();
                    let mut many = unit.clone();
                    many.size *= number(parts.next().unwrap_or_default());
                    names.insert(format!("{prefix}{name}"), many);
                }
                names.insert(name.to_owned(), unit.clone());
            }
        }
    }
    names
});

/// A unit of measure, such as `cm`, `square inches`, `miles per hour` or `m/s^2`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Unit {
    /// The base units with their exponents. For `m/s^2` these are metres to the power 1 and seconds
    /// to the power -2.
    kinds: Vec<(&'static str, i32)>,
    size: BigRational,
}

impl Unit {
    /// Parses a unit. Returns `None` if any word is not a unit of measure.
    pub(crate) fn read(words: &str) -> Option<Self> {
        let temperature =
            regex!(r"(?i)(?:°|\\circ|\bdeg(?:rees?)?\b)[\s{}]*(c|f)(?:elsius|ahrenheit)?\b");
        let spaced = temperature
            .replace(words, " °$1 ")
            .replace("\\Omega", "Ω")
            .replace("\\mu", "µ")
            .replace('μ', "µ")
            .replace('/', " per ")
            .replace('²', " 2 ")
            .replace('³', " 3 ")
            .replace(|c: char| "^{}().,*·".contains(c), " ");
        Self::of_names(&spaced, &NAMES)
    }

    fn of_names(words: &str, names: &HashMap<String, Self>) -> Option<Self> {
        let mut unit = Self {
            kinds: Vec::new(),
            size: BigRational::one(),
        };
        let (mut sign, mut power) = (1, 1);
        let mut last = None;
        for word in words.split_whitespace().take(12) {
            match word.to_lowercase().as_str() {
                "per" => sign = -1,
                "square" | "sq" => power = 2,
                "cubic" | "cu" => power = 3,
                "squared" => unit.times(last?, sign),
                "cubed" => unit.times(last?, 2 * sign),
                name => match name.parse::<i32>() {
                    Ok(raised @ -4..=4) => unit.times(last?, (raised - 1) * sign),
                    _ => {
                        // The exact case is tried first, and then lowercase, so that `KM` is
                        // accepted for `km`.
                        let stems = [word, name].into_iter().flat_map(|name| {
                            [Some(name), name.strip_suffix('s'), name.strip_suffix("es")]
                        });
                        let found = stems.flatten().find_map(|name| names.get(name))?;
                        unit.times(found, power * sign);
                        (last, power) = (Some(found), 1);
                    }
                },
            }
        }
        unit.kinds.retain(|(_, power)| *power != 0);
        unit.kinds.sort_unstable();
        last.map(|_| unit)
    }

    /// Parses the longest unit at the start of `words`.
    pub(crate) fn leading(words: &str) -> Option<Self> {
        let ends = words.match_indices(' ').map(|(at, _)| at);
        let ends: Vec<usize> = ends.chain([words.len()]).take(4).collect();
        let mut longest_first = ends.into_iter().rev();
        longest_first.find_map(|end| Self::read(&words[..end]))
    }

    fn times(&mut self, other: &Self, times: i32) {
        for (kind, power) in &other.kinds {
            match self.kinds.iter_mut().find(|(known, _)| known == kind) {
                Some((_, known)) => *known += power * times,
                None => self.kinds.push((kind, power * times)),
            }
        }
        self.size *= Pow::pow(&other.size, times);
    }

    /// Returns the conversion factor from this unit to `other`, or `None` if their dimensions
    /// differ.
    pub(crate) fn of(&self, other: &Self) -> Option<BigRational> {
        (self.kinds == other.kinds).then(|| &self.size / &other.size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_told_apart_and_converted() {
        let ratio = |a: &str, b: &str| Unit::read(a).unwrap().of(&Unit::read(b).unwrap());
        let whole = |n: i64| Some(BigRational::from_integer(n.into()));
        assert_eq!(ratio("hours", "min"), whole(60));
        assert_eq!(ratio("sq. ft.", "inches^2"), whole(144));
        assert_eq!(ratio("km/s", "m s^{-1}"), whole(1000));
        assert_eq!(ratio("miles/hour", "mph"), whole(1));
        assert_eq!(ratio("$", "cents"), whole(100));
        assert_eq!(ratio("l", "cm^3"), whole(1000));
        assert_eq!(ratio("kWh", "kilojoules"), whole(3600));
        assert_eq!(ratio("kg m/s^2", "N"), whole(1));
        assert_eq!(ratio("V", "mA Ω"), whole(1000));
        assert_eq!(ratio("^\\circ C", "degrees Celsius"), whole(1));
        assert_eq!(ratio("m", "s"), None);
        assert_eq!(ratio("cm", "cm^2"), None);
        assert_eq!(ratio("W", "V"), None);
        assert_eq!(Unit::read("cookies"), None);
        assert_eq!(Unit::read("cookies per hour"), None);
        assert_eq!(Unit::read(""), None);
    }
}
