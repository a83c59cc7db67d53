//! Weighs what a column's name says about its role. A weight of 4 outweighs anything that the
//! values can show, and a weight of 1 only breaks ties.

use tina_data::looks::name_words;

/// Words, without a plural `s`, and the weight that each of them has.
type Vocabulary = &'static [(f64, &'static str)];

/// Words in the names of inputs.
const INPUTS: Vocabulary = &[
    // A flawed text is the input even next to a column called `original`.
    (
        4.5,
        "noisy incorrect wrong corrupted erroneous misspelled disfluent toxic offensive complex informal biased",
    ),
    (
        3.0,
        "\
        question problem prompt instruction input src source original orig raw q query utterance request claim \
        hypothesis mr da nl tripleset meaning frage pregunta 问题",
    ),
    (
        2.5,
        "\
        dialogue dialog conversation transcript article document doc essay tweet comment review post email mail \
        message body ticket receipt excerpt ingredient",
    ),
    (
        2.0,
        "sentence sent passage context paragraph story premise content abstract description token word pattern",
    ),
    (1.5, "text txt situation history evidence persona"),
];

/// Words in the names of targets of any kind.
const TARGETS: Vocabulary = &[
    (4.5, "chosen selected preferred gold golden truth"),
    (
        4.0,
        "\
        label target output answer an completion response reply summary summarie highlight tldr ref reference tgt trg \
        translation correction corrected correct rewrite rewritten simplification simplified simple simp paraphrase \
        normalized normalised formal sql sparql cypher cmd command class antwort respuesta resposta réponse 答案 回答 标签",
    ),
    (
        2.5,
        "\
        sentiment polarity emotion intent stance verdict rating star grade score similarity relatedness mos tag \
        ner slot span triple triplet relation event annotation record json keyword keyphrase key solution \
        result snippet code department a y",
    ),
    (
        1.0,
        "category categorie topic genre priority total headline abstract note",
    ),
    // Relations and events build on entities, so a dataset that has both is first about these.
    (2.7, "entitie"),
    (0.3, "title"),
];

/// Words in the names of columns that describe a row, or how it was made.
const METADATA: &str = "\
    meta metadata info dataset corpus split subset fold set version license lang language locale author user \
    username speaker annotator worker rater model url link file filename fname path hash timestamp created std \
    stdev variance confidence agreement vote view like upvote rejected predicted prediction pred delex unnamed \
    masked tokenized lemmatized stemmed";
/// Last words that make a name describe another column, as in `answer_start`.
const DESCRIPTIONS: &str = "id uid idx index indice no nr start end offset count length len source";
/// Words in the names of texts that give the target away.
const EXPLANATIONS: &str = "explanation rationale reason justification feedback analysis";
/// Words that don't change what the rest of a name means.
const FILLERS: &str = "text txt value name str string span list";
/// Words that tell the two texts of a pair apart.
const PAIR_MARKS: &str = "a b left right first second";

/// A column's name, split into words in lower case.
#[derive(Clone, Debug)]
pub(crate) struct Name {
    words: Vec<String>,
    /// Whether the name has a number, as `label2` has.
    pub(crate) is_numbered: bool,
}

fn is_in(list: &str, word: &str) -> bool {
    let singular = word.strip_suffix('s');
    list.split(' ')
        .any(|known| known == word || Some(known) == singular)
}

impl Name {
    pub(crate) fn new(name: &str) -> Self {
        Self {
            words: name_words(name),
            is_numbered: name.contains(|c: char| c.is_ascii_digit()),
        }
    }

    /// Whether one of the name's words is in a list that is separated by spaces.
    pub(crate) fn has(&self, list: &str) -> bool {
        self.words.iter().any(|word| is_in(list, word))
    }

    /// Whether the name is a single word of the list.
    pub(crate) fn is(&self, list: &str) -> bool {
        self.words.len() == 1 && self.has(list)
    }

    /// Whether the table had no header.
    pub(crate) fn is_generated(&self) -> bool {
        self.is("column")
    }

    pub(crate) fn is_metadata(&self) -> bool {
        let is_description = self
            .words
            .last()
            .is_some_and(|last| is_in(DESCRIPTIONS, last));
        // Alone, `source` is as often an input. A class may be stored as `label_id`.
        let has_role =
            self.is("source") || self.has("label class intent category") && self.has("id");
        let is_user = self.has("user") && self.input_weight() > 0.0;
        is_description && !has_role || self.has(METADATA) && !is_user
    }

    pub(crate) fn is_explanation(&self) -> bool {
        self.has(EXPLANATIONS)
    }

    pub(crate) fn input_weight(&self) -> f64 {
        self.weight(INPUTS)
    }

    pub(crate) fn target_weight(&self) -> f64 {
        self.weight(TARGETS)
    }

    /// Returns the weight of the name's strongest word. The last word says what a column is, so
    /// `gold_label` is a label, and `label_quality` is less likely to be one.
    fn weight(&self, vocabulary: Vocabulary) -> f64 {
        let head = self.words.iter().rposition(|word| !is_in(FILLERS, word));
        let of_word = |(at, word): (usize, &String)| {
            // A letter in a longer name tells columns apart, as in `sentence_a`.
            if word.len() == 1 && self.words.len() > 1 && !is_in("q", word) {
                return 0.0;
            }
            let entry = vocabulary.iter().find(|(_, list)| is_in(list, word));
            let weight = entry.map_or(0.0, |(weight, _)| *weight);
            match self.words.len() {
                1 => weight,
                _ if head == Some(at) => 0.9 * weight,
                _ => 0.6 * weight,
            }
        };
        self.words
            .iter()
            .enumerate()
            .map(of_word)
            .fold(0.0, f64::max)
    }

    /// Whether two names differ only in a number or a mark, as `sentence_a` and `sentence_b` do.
    pub(crate) fn is_pair_with(&self, other: &Self) -> bool {
        let is_kept = |word: &&String| !is_in(PAIR_MARKS, word);
        self.words
            .iter()
            .filter(is_kept)
            .eq(other.words.iter().filter(is_kept))
    }

    /// Whether two longer names begin alike, as `input_title` and `input_text` do.
    pub(crate) fn starts_like(&self, other: &Self) -> bool {
        self.words.len().min(other.words.len()) > 1 && self.words.first() == other.words.first()
    }

    /// Whether two longer names end alike, as `old_text` and `new_text` do.
    pub(crate) fn ends_like(&self, other: &Self) -> bool {
        let are_long = self.words.len().min(other.words.len()) > 1;
        are_long && self.words.last() == other.words.last() && !self.is_pair_with(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_word_counts_most_and_descriptions_are_metadata() {
        let weight = |name| Name::new(name).target_weight();
        assert!(weight("label") > weight("finalLabel"));
        assert!(weight("finalLabel") > weight("label_quality"));
        assert!(weight("answer_text") > weight("answer_quality"));
        assert!(weight("A") > 0.0 && weight("sentence_A") < 0.1);
        for (name, is_metadata) in [
            ("answer_start", true),
            ("tweetID", true),
            ("Std_Score", true),
            ("label_id", false),
            ("userInput", false),
            ("source", false),
        ] {
            assert_eq!(Name::new(name).is_metadata(), is_metadata, "{name}");
        }
    }
}
