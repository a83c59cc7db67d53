//! ROUGE-L (Lin, 2004), as Google's rouge-score computes it without stemming. Like that package, it
//! sees only ASCII letters and digits, so chrF is the better measure for other scripts.

/// Returns the F-measure of the longest common subsequence of words, with the best reference.
pub fn rouge_l(text: &str, references: &[&str]) -> f64 {
    let text = words(text);
    let scores = references.iter().map(|reference| {
        let reference = words(reference);
        2.0 * common_subsequence(&text, &reference) as f64
            / (text.len() + reference.len()).max(1) as f64
    });
    scores.fold(0.0, f64::max)
}

fn words(text: &str) -> Vec<String> {
    let text = text.to_lowercase();
    let words = text.split(|c: char| !c.is_ascii_alphanumeric());
    words
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect()
}

fn common_subsequence(one: &[String], other: &[String]) -> usize {
    let mut row = vec![0; other.len() + 1];
    for word in one {
        let above = row.clone();
        for (at, candidate) in other.iter().enumerate() {
            row[at + 1] = if word == candidate {
                above[at] + 1
            } else {
                row[at].max(above[at + 1])
            };
        }
    }
    row[other.len()]
}
