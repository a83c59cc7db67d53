//! Compares the output of a program with the expected one.

/// The relative or absolute error that contests usually allow for real numbers.
const TOLERANCE: f64 = 1e-6;

/// Whether the outputs have the same words on the same lines. Blank lines at either end don't count.
pub fn same_output(printed: &str, expected: &str) -> bool {
    let words = |text| -> Vec<Vec<&str>> {
        str::trim(text)
            .lines()
            .map(|line| line.split_whitespace().collect())
            .collect()
    };
    let (printed, expected) = (words(printed), words(expected));
    let same_line = |(own, other): (&Vec<&str>, &Vec<&str>)| {
        own.len() == other.len()
            && own
                .iter()
                .zip(other)
                .all(|(own, other)| same_word(own, other))
    };
    printed.len() == expected.len() && printed.iter().zip(&expected).all(same_line)
}

/// Only an expected number with a decimal point has a tolerance, so large integers must be exact.
fn same_word(printed: &str, expected: &str) -> bool {
    match (printed.parse::<f64>(), expected.parse::<f64>()) {
        (Ok(own), Ok(other)) if expected.contains('.') => {
            (own - other).abs() <= TOLERANCE * other.abs().max(1.0)
        }
        _ => printed == expected,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spacing_and_rounding_do_not_count_but_lines_and_digits_do() {
        for (printed, expected, is_same) in [
            ("1  2 \r\n3\n\n", "1 2\n3", true),
            ("0.33333333", "0.3333333333", true),
            ("1 2 3", "1 2\n3", false),
            ("100000001", "100000000", false),
            ("nan", "0.5", false),
            ("", "0", false),
            ("yes", "YES", false),
        ] {
            assert_eq!(same_output(printed, expected), is_same, "{printed:?}");
        }
    }
}
