//! Parses and converts units of measure.
//!
//! Ordinary words after a number (`42 cookies`) are ignored, but a unit of measure is significant:
//! 3 hours equal 180 minutes, not 3 minutes.

use std::{collections::HashMap, sync::LazyLock};

use num_traits::{One, Pow};
use regex::regex;

use crate::number::BigRational;

/// A numerator and a denominator.
type Factor = (u64, u64);

/// Defines a unit as `factor` times a product of powers of earlier units.
struct Definition {
    /// The unit's symbol, followed by its other names.
    names: &'static [&'static str],
    factor: Factor,
    /// Pairs of a unit's name and its exponent. A base unit has none.
    powers: &'static [(&'static str, i32)],
}

/// Defines a base unit, such as the metre, which is not derived from other units.
const fn base(names: &'static [&'static str]) -> Definition {
    derived(names, (1, 1), &[])
}

const fn derived(
    names: &'static [&'static str],
    factor: Factor,
    powers: &'static [(&'static str, i32)],
) -> Definition {
    Definition {
        names,
        factor,
        powers,
    }
}

/// Units that take the prefixes in [`PREFIXES`].
const METRIC: &[Definition] = &[
    base(&["s", "sec", "second"]),
    base(&["m", "meter", "metre"]),
    base(&["g", "gm", "gram"]),
    derived(&["l", "liter", "litre"], (1, 1_000), &[("m", 3)]),
    base(&["mol", "mole"]),
    base(&["A", "amp", "ampere"]),
    derived(
        &["N", "newton"],
        (1_000, 1),
        &[("g", 1), ("m", 1), ("s", -2)],
    ),
    derived(&["J", "joule"], (1, 1), &[("N", 1), ("m", 1)]),
    derived(&["W", "watt"], (1, 1), &[("J", 1), ("s", -1)]),
    derived(&["V", "volt"], (1, 1), &[("W", 1), ("A", -1)]),
    derived(&["Ω", "ohm"], (1, 1), &[("V", 1), ("A", -1)]),
    derived(&["Pa", "pascal"], (1, 1), &[("N", 1), ("m", -2)]),
    derived(&["Hz", "hertz"], (1, 1), &[("s", -1)]),
    base(&["T", "tesla"]),
    base(&["H", "henry"]),
    base(&["eV", "electronvolt"]),
    base(&["cal", "calorie"]),
    base(&["B", "byte"]),
];

/// The symbol, name and factor of each metric prefix.
const PREFIXES: &[(&str, &str, Factor)] = &[
    ("k", "kilo", (1_000, 1)),
    ("M", "mega", (1_000_000, 1)),
    ("G", "giga", (1_000_000_000, 1)),
    ("d", "deci", (1, 10)),
    ("c", "centi", (1, 100)),
    ("m", "milli", (1, 1_000)),
    ("µ", "micro", (1, 1_000_000)),
    ("n", "nano", (1, 1_000_000_000)),
];

/// Units without prefixes.
const OTHERS: &[Definition] = &[
    derived(&["min", "minute"], (60, 1), &[("s", 1)]),
    derived(&["h", "hr", "hour"], (3_600, 1), &[("s", 1)]),
    derived(&["day"], (24, 1), &[("h", 1)]),
    derived(&["week"], (7, 1), &[("day", 1)]),
    base(&["month"]),
    derived(&["year", "yr"], (12, 1), &[("month", 1)]),
    derived(&["in", "inch"], (254, 100), &[("cm", 1)]),
    derived(&["ft", "foot", "feet"], (12, 1), &[("in", 1)]),
    derived(&["yd", "yard"], (3, 1), &[("ft", 1)]),
    derived(&["mi", "mile"], (1_760, 1), &[("yd", 1)]),
    derived(&["mph"], (1, 1), &[("mi", 1), ("h", -1)]),
    derived(&["lb", "pound"], (45_359_237, 100_000), &[("g", 1)]),
    derived(&["oz", "ounce"], (1, 16), &[("lb", 1)]),
    derived(&["tonne"], (1_000, 1), &[("kg", 1)]),
    derived(&["gal", "gallon"], (231, 1), &[("in", 3)]),
    derived(&["kWh"], (3_600, 1), &[("kJ", 1)]),
    base(&["dollar", "usd", "$"]),
    derived(&["cent", "¢"], (1, 100), &[("$", 1)]),
    base(&["euro", "eur", "€"]),
    base(&["gbp", "£"]),
    base(&["yen", "jpy", "¥"]),
    base(&["rupee", "inr", "₹"]),
    base(&["degree", "deg", "°", "\\degree"]),
    base(&["radian", "rad"]),
    base(&["K", "kelvin"]),
    base(&["°c", "C", "celsius"]),
    base(&["°f", "F", "fahrenheit"]),
];

static NAMES: LazyLock<HashMap<String, Unit>> = LazyLock::new(units_by_name);

fn units_by_name() -> HashMap<String, Unit> {
    let mut units = HashMap::new();
    for (definitions, prefixes) in [(METRIC, PREFIXES), (OTHERS, &[])] {
        for definition in definitions {
            let unit = definition.resolve(&units);
            let prefixed: Vec<Unit> = prefixes
                .iter()
                .map(|(_, _, factor)| Unit {
                    kinds: unit.kinds.clone(),
                    size: &unit.size * rational(*factor),
                })
                .collect();

            for (at, name) in definition.names.iter().enumerate() {
                for ((symbol, long_name, _), prefixed) in prefixes.iter().zip(&prefixed) {
                    // Symbols combine with symbols (`km`), and names with names (`kilometre`).
                    let prefix = if at == 0 { symbol } else { long_name };
                    units.insert(format!("{prefix}{name}"), prefixed.clone());
                }
                units.insert((*name).to_owned(), unit.clone());
            }
        }
    }
    units
}

fn rational((numerator, denominator): Factor) -> BigRational {
    BigRational::new(numerator.into(), denominator.into())
}

impl Definition {
    /// Expresses the unit in base units. `earlier` must contain every unit in `powers`.
    fn resolve(&self, earlier: &HashMap<String, Unit>) -> Unit {
        let mut unit = Unit {
            kinds: Vec::new(),
            size: rational(self.factor),
        };
        if self.powers.is_empty() {
            unit.kinds.push((self.names[0], 1));
        }
        for (name, power) in self.powers {
            unit.times(&earlier[*name], *power);
        }
        unit
    }
}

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
        Self::from_names(&spaced, &NAMES)
    }

    fn from_names(words: &str, names: &HashMap<String, Self>) -> Option<Self> {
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
    pub(crate) fn conversion_factor(&self, other: &Self) -> Option<BigRational> {
        (self.kinds == other.kinds).then(|| &self.size / &other.size)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_told_apart_and_converted() {
        let ratio = |a: &str, b: &str| {
            Unit::read(a)
                .unwrap()
                .conversion_factor(&Unit::read(b).unwrap())
        };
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
