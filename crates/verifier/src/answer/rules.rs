//! The patterns for answer extraction, which the other modules of the verifier share.
//!
//! **An answer** ([`super::read`]) is a multiple-choice letter, with or without the choice's text;
//! yes or no; a date or a time of day; words and names; code, which is compared token by token; or
//! mathematics, with or without a unit of measure.
//!
//! **The answer is searched for** ([`super::find`]) in this order:
//! 1. Only outside reasoning ([`super::reasoning`]). A truncated answer doesn't count.
//! 2. In the last closed box, including boxes that are joined to it by "and", "or" or a comma.
//! 3. After `17 + 25 =`, if the question is `17 + 25`.
//! 4. After a phrase such as "the answer is" ([`ANNOUNCES`]).
//! 5. In the last sentence that has an answer. For a text answer this looks for the words of the
//!    reference answer ([`super::sentence`]). Otherwise it takes the result of a calculation, or
//!    the last number that is not from the question ([`super::figure`]).
//!
//! **An answer ends** with its sentence, or at a justification or a parenthetical remark ([`ENDS`],
//! [`ASIDE`]).
//!
//! **An answer is rejected** if it is negated ([`DENIED`], [`DENIES`]), retracted ([`CORRECTS`]),
//! or offers alternatives ("A or B").

use std::sync::LazyLock;

use regex::Regex;

use crate::pattern::pattern;

/// Declares regular expressions that are compiled once.
macro_rules! patterns {
    ($($(#[$docs:meta])* $name:ident = $text:expr;)*) => {$(
        $(#[$docs])*
        pub(super) static $name: LazyLock<Regex> = LazyLock::new(|| pattern($text));
    )*};
}

patterns! {
    /// Matches a multiple-choice letter, alone or as in `(C) 12`, `C. 12` and `option C`.
    CHOICE = r"^(?:(?i:option|choice|answer)\s+)?(?:\(([A-Ja-j])\)|([A-J])(?:[).:]|$)|([a-j])(?:\)|$))(?:[.,:](?:\s|$))?\s*(.*)$";
    /// Matches a name's initials, as in `B. D. Ward`, which are not a choice letter.
    INITIALS = r"^[A-Z]\. ?[A-Z]\.";
    /// Matches an initial and the first letter of the following name.
    INITIAL = r"\b[A-Z]\.\s+\pL";
    /// Matches an integer with a base prefix, such as `0x2A` or `0b101`.
    BASED = r"^0(?:[xX][0-9a-fA-F]+|b[01]+|o[0-7]+)\b";
    /// Captures the answer after a prefix, as in `Answer: 15`, `the total is 15` or `area = 15`.
    LABEL = r"^[A-Za-z][A-Za-z' -]{2,60}?(?:[:=]| is | are | equals )\s*(.+)$";
    /// Matches qualifiers such as "approximately" before an answer, which are ignored.
    HEDGE = r"^(?i:(?:(?:approximately|about|roughly|around|exactly|only)\b|=|≈|\\approx)\s*)+";
    /// Matches punctuation that occurs in code, addresses and big-O notation, but not in ordinary
    /// words.
    SIGNS = r"[+*/=<>#@&|\[\]{}%~]|\w\(|\w[.:]\w\w|\d\s?[.:-]\s?\d|^[^\w\s]+$";
    /// Matches reference answers that look numeric but are compared as text: scores, ranges, codes
    /// with a leading zero, sizes and names (`3-1`, `2008-09`, `10-15 minutes`, `02139`, `3x4`, `3
    /// Idiots`, `R2-D2`).
    LITERAL = r"^(?:0\d{3,}|[A-Z]\s?\d.*|\$?\d+(?:[.,]\d+)*%?(?:\s?-\s?\$?\d+(?:[.,]\d+)*%?)+(?:\s?[A-Za-z]{2}.*)?|\d+(?:\s?[xX]\s?\d+)+|\d[\d,.]*\s+([A-Z][a-z].*))$";
    /// Matches phrases that introduce the answer, such as "the answer is" or `####`.
    ANNOUNCES = r"(?i)####|\banswers?\b(?:[^.\n:=]{0,80}?\b(?:is|are|was|(?:must|should|would|will|to) be)\b|[^.\n:=]{0,30}?[:=])(?:\s*\*\*)?(?:\s*(?:is|are)?\s*[:=])?";
    /// Matches an opening answer tag or a JSON answer key. `MARK_END` matches the closing tag.
    MARK = r#"(?i)[<\[](?:final[_ ]?)?(?:answer|solution)[>\]]|["'](?:final_?)?answer["']\s*:\s*"#;
    MARK_END = r"(?i)[<\[]/(?:final[_ ]?)?(?:answer|solution)[>\]]";
    /// Matches a tag that opens or closes reasoning.
    REASONING = r#"(?i)</?(?:seed:)?(?:think(?:ing)?|thoughts?|reasoning|reflection|scratch_?pad)(?:\s+\w+=["'][^<>\n]{0,40}["'])*\s*>|\[/?think\]|◁/?think▷|<\|(?:begin|end)_of_thought\|>"#;
    /// Matches a word that shows that the words after a number are a clause and not a unit: an
    /// auxiliary verb, a pronoun or a possessive. The first word is exempt, as in `1 can`.
    PREDICATE = r"\S\s+(?:is|are|was|were|has|have|had|do|does|did|will|would|can|cannot|could|should|must|\w+n't|I|we|you|he|she|it|they|me|us|him|them|my|our|your|his|her|their)\b";
    /// Matches words that join the parts of a unit, as in `dollars a week` or `cups of flour`.
    UNIT_FILLS = r"^(?:per|an?|each|every|of|in|on|at|for|to|and|or|the|square|cubic|squared|cubed)$";
    /// Matches "is", "are", "was", "were" or a colon at the end of a text, as in `The capital is`,
    /// after which an answer is expected.
    IS = r"(?i)(?:\b(?:is|are|was|were)|:)[\s*`$]*$";
    /// Matches words that retract an earlier statement.
    CORRECTS = r"(?i)\b(?:wait|actually|correction|mistake|mistaken|wrong|sorry|oops|incorrect|rather|scratch that|let me re)";
    /// Matches the text that joins two `\boxed{…}` into one answer, such as a comma or "and",
    /// optionally followed by `x = `.
    JOINS = r"^[\s$\\)(\].]*(?:,|;|,?\s*\b(?:and|or)\b)[\s$\\(\[]*(?:\w{1,3}\s*=\s*)?$";
    /// Matches the end of an answer within a sentence.
    ENDS = r"(?i)\n|[.!?](?:\s|$)|,?\s+(?:because|since|which|where|so that|as|but|not|when)\s|,\s+so\s|\s\(";
    /// Matches the end of a sentence.
    STOP = r"[.!?]+(?:\s+|$)|\n";
    /// Matches the punctuation and conjunctions that divide a sentence.
    PARTS = r"(?i)[,;:()]|\s-\s|\b(?:because|since|but|which|who|so|then|therefore|thus|hence)\b";
    /// Captures a parenthetical remark and the word before it.
    ASIDE = r"([^\s()\[\]]*)\s+[(\[]([^()\[\]]*)[)\]]";
    /// Captures a causal or temporal clause after a number, as in `42, since 17 + 25 = 42` or `7
    /// after 2 left`.
    REASON = r"(?i)\d.*?([,\s(]+(?:because|since)\s.*|,\s+(?:having|given that|as (?:it|they|there|s?he|we|that|the))\s.*|\safter (?:\w+ing|s?he|it|they|\d+)\s[^,]*)$";
    /// Captures an answer on the first line that is followed by a heading such as `Explanation:`.
    EXPLAINED = r"(?i)^\s*([^\n]*\d[^\n]*?)\s*\n\W*(?:explanation|reason(?:ing)?|why)\W*:";
    /// Matches a conclusion inside a causal clause, as in `since he had 11, he has 7`.
    FOLLOWS = r"(?i),\s+(?:so|then|thus|therefore|i|he|she|it|we|you|they|there)\s.*\d|^\safter.*\d\D*\s(?:s?he|it|they|there)\s.*\d";
    /// Captures the main clause of a sentence that begins with a causal clause.
    LEADS = r"(?i)^(?:since|because|as|after|given|when)\s.*?,\s+((?:i|he|she|it|we|you|they|there|the|an?|(?-i:[A-Z])\w+)\s[^,]*\d.*)$";
    /// Captures a number that is followed by a total, as in `4 out of 5 stars` or `a 4 on a scale
    /// from 1 to 5`.
    OUT_OF = r"(?i)(\d\S*(?:\s+[a-z]+){0,4}?)\s+(?:out of|on a scale (?:of|from) \d+ ?(?:to|-)|of (?:the|their|his|her|its|our|my|your|all)) (?:\w+ )?\d[\d,.]*\b";
    /// Captures a spelled-out count before a total, as in `Seven of the 12 eggs`.
    SHARE = r"(?i)\b([a-z]+)( (?:out )?of (?:the |these |those )?\d)";
    /// Matches phrases that mean 0, such as `there are no candles left` or `none of them`.
    NONE = r"(?i)\bnone\b(?: of (?:the|them|these)\b)?|\b(?:no(?: more)? \w*[^s\W]s|(?:no \w+|nothing) (?:is|was|left|remains)|\w+n't(?: have| be)? any)\b";
    /// Matches a question that may request a rating, for which `9/10` means 9. A range counts only
    /// if it doesn't describe a noun, as it does in `How many numbers from 1 to 9 are even?`
    MENTIONS_RATING = r"(?i)\b(?:scor|rat(?:e|ed|ing)\b|grad(?:e|ing)|stars?\b|scale\b|out of \d|(?:from|between) [01](?: \([^()]*\))? (?:to|and) \d+\s*(?:[^\w\s]|$|how\b)|[01] ?[-–] ?\d+\))";
    /// Matches a question that does request a rating, as `Grade this essay` and `How many stars?` do.
    REQUESTS_RATING = r"(?i)\b(?:(?:rate|grade|score|mark) (?:it|this|these|the|my)|rating|how many stars|(?:what|which|(?:give|assign|predict)(?: \S+){1,3}) (?:score|grade|mark))\b";
    /// Matches a question that asks for a quotient, even if it is about ratings.
    ASKS_FOR_QUOTIENT = r"(?i)\b(?:what(?:'s| is)?|find|compute|calculate) (?:the )?(?:probability|chance|fraction|proportion|portion|share|part|ratio|rate|slope|scale factor)\b";
    /// Captures the top of a scale, as in `0-20`, `from 1 (poor) to 7`, `out of 4`, `7-point` or
    /// `6 = highest`.
    SCALE_MAXIMUM = r"(?i)\b(?:[01](?:\.0)?(?: \([^()]*\))? ?(?:to|and|through|-|–)|out of|maximum(?: of| is|:)?|scale of) ?(\d+)|\b(\d+)(?:-point| ?(?:=|is|being) (?:the )?(?:best|highest|most|excellent))";
    /// Matches the leading parts of a compound quantity, such as `1 hour and` before `30 minutes`.
    QUANTITY = r"(?:\b\d+ ?[A-Za-z]+,? (?:and )?){1,3}$";
    /// Matches a negation or a comparison, which rules out the following number or letter as the
    /// answer.
    DENIED = r"(?i)\b(?:not|at least|at most|(?:more|less|fewer|greater|larger|bigger|smaller|higher|lower) than)\s*$";
    /// Matches a negation word, in several languages.
    DENIES = r"^(?:not|no|nothing|never|neither|nor|cannot|cant|isnt|arent|wasnt|werent|dont|doesnt|didnt|hasnt|havent|than|either|nicht|kein|nie|pas|non|нет|не|不|没)$";
    /// Matches the phrase that introduces a question's class labels.
    OFFERS = r"(?i)\b(?:(?:one of|options|choices|labels|categories|classes|choose|pick|select)\b[^.\n:]{0,60}:|classify\b|(?:answer|reply|respond) with\b|is (?:it|this|that|the)\b[^.?\n]*\bor\b)";
    /// Captures the subject of a question such as `What is the intent?` or `Which phone is the
    /// cheapest?`
    ASKED = r"(?i)\b(?:what|which|who)(?: \w+)? (?:is|are) ([^?\n]{1,40})\?";
    /// Captures the words of a "how many" or "how much" question that say which quantity is wanted,
    /// without the counted noun. `how many rolls are left?` gives `left`.
    ASKS = r"(?i)\bhow many\s([^?\n]*\sthere\b[^?\n]*)\?|\b(?:how (?:many|much)(?:[^?\n]*?\b(?:is|are|was|were|do|does|did|has|have|had|will|can)\b|\s\w+\s)?|how|what|which|when|who)\b([^?\n]+)\?";
    /// Matches the boundary between two clauses.
    CLAUSES = r"(?i)[,;:]\s+|\s(?:and|but|while|whereas|after|because|since|when|besides|in addition to|along with|as well as|compared (?:to|with))\s";
    /// Matches stop words, which don't indicate a clause's topic.
    FILLS = r"^(?:[a-z]|is|are|was|were|do|does|did|has|have|had|will|can|get|got|gets|there|it|he|she|they|we|you|them|his|her|their|its|of|in|on|at|to|for|from|by|with|as|or|and|each|every|one|now|still|more|other|plus|minus|times|equals|hours?|minutes?|seconds?|cents?|inch(?:es)?)$";
    /// Matches words that mark a clause as a total or a conclusion.
    TOTAL = r"(?i)=|\b(?:so|then|thus|hence|therefore|that|this|these|which|makes?|gives?|means?|leav(?:es|ing)|total|all|altogether|together|sum|result|answer|now)\b";
    /// Captures an item of a list in the question, without its description.
    BULLET = r"(?m)^[ \t]*(?:[-*•]|\d+[.)])[ \t]+([^:\n]{1,60})";
    /// Matches words such as "choose" or "recommend", which indicate that a nearby class label is
    /// the model's answer.
    CHOOSES = r"^(?:(?:answer|label|option|choice|choose|pick|select|need|call|suggest|recommend|fit|suit|win|belong|handle|assign|route|forward|guess)[sd]?|categor.*|classif.*|class|team|department|go|goes|send|case|matter|correct|right|best)$";
    /// Matches words that assign a class label, as in `this is LABEL` or `it falls under LABEL`.
    IS_LABEL = r"^(?:is|are|was|be|being|feels|looks|seems|sounds|as|say|about|under)$";
    /// Matches words such as "might", which show that the model isn't committing to the class label
    /// that follows.
    OPEN = r"^(?:could|might|may|if|whether)$";
    /// Matches words such as "message" or "review", which refer to the text being classified or to
    /// its author.
    TEXT = r"^(?:this|text|message|review|sentence|article|e?mail|ticket|comment|tweet|post|headline|question|request|user|customer|client|person|speaker|writer|author|reviewer|sender|they|he|she)$";
    /// Matches text that looks like a class label but is not the model's answer: the article `A`,
    /// pronouns that are spelled like labels (`IT`, `US`), labels that are negated together, labels
    /// in a comparison (`rather than A`, but not `over to A`), and listed candidates (`Between A
    /// and B, …`).
    NO_LABELS = r"^[^:]*:\s*(?:no|false)\W*$|^\s*A\b|\b(?:[Rr]ather than|instead of|than|over)\s(?:[^t]|t[^o])[^,;]*|^\s*(?:(?:Out o|O)f|From|Among|Between|Given)\b.*?\s(?:and|or)\s[^,]*?(?:,|\bI\b)|\b(?:[Ii]t(?:'s)?|us)\b|\b(?:no|not|neither|without|\w+n't)(?:\s+(?:about|an?|in|for|to))?(?:\s+\w+,)*\s+\w+,?\s+(?:or|nor)\s+\w+";
    /// Matches currency names and symbols, with one capture group per currency.
    CURRENCY = r"(?i)(\bR\$|\b(?:BRL|reais)\b)|(\$|\b(?:USD|dollars?|bucks?)\b)|(€|\b(?:EUR|euros?)\b)|(£|\b(?:GBP|pounds?)\b)|\b(?:(JPY|yen)|(CNY|RMB|yuan)|(CHF|francs?)|(SEK|NOK|DKK|kr|kron[aeo]r?)|(CZK|Kč|korun\w*)|(PLN|z[łl]\w*))\b|(₹|\b(?:INR|Rs|rupees?)\b)|(₩|\bKRW\b)";
    /// Matches the special tokens of a chat template.
    TAGS = r"<[^<>\n]{1,30}>|\[/?INST\]";
    /// Matches end-of-turn tokens that were decoded along with the text.
    TURN = r"(?:\s*(?:</s>|<\|\w+\|>))+\s*$";
    /// Matches the fence of a Markdown code block.
    FENCE = r"(?m)^\s*```\w*\s*$";
    /// Matches a question that requests items in a particular order.
    ORDER = r"(?i)\b(?:re)?(?:sort|arrange|order|rank)(?:ed|s)? (?:the|these|them|from|by|all|it|in|following|-?\d)|\b(?:ascending|descending|(?:in|the) (?:\w+ )?(?:right|correct|alphabetical|numerical|chronological|increasing|decreasing|reverse) order)\b";
    /// Captures a numbered list item without its number.
    ITEM = r"^[\s*#>-]*(?:(?i:step|part)\s*\d+\b[.:)*\s]*(.*)|\d{1,2}[.)]\s+(\**[A-Za-z].*))$";
    /// Matches a later result after a calculation, as in `40 - 13 = 27 are left, and with 6 new
    /// ones he has 33`.
    LATER = r"(?i),.*\b(?:i|he|she|it|we|they|there) (?:now )?(?:has|have|is|are) (?:now |only )?\$?\d";
    /// Matches words that introduce a conclusion.
    CONCLUDES = r"(?i)\b(?:so|therefore|thus|hence|then|now|leaving|leaves)\b";
    /// Captures a multiple-choice letter in prose: after a word such as "option", in parentheses,
    /// at the start or end of the text, or within non-Latin text.
    LETTER = r"(?:^|\n|\b(?i:option|choice|answer)\s|[^\x00-\x7f]\s)\W*([A-J])(?:\W*(?:\n|$)|[).:,]|\s+is\b|\s[^\x00-\x7f])|\(([A-Ja-j])\)|\b([A-J]) is (?i:correct|right)|\b([A-J])\W*$|^\W*([a-j])(?:\)|\W*$)";
    /// Matches the text between two letters that are listed as alternatives, so that neither is the
    /// answer.
    CHOICES = r"^\W*(?:,|/|\b(?:or|and)\b(?:\s+[a-z]+)?)\W*$";
    /// Matches an arithmetic expression of integers or decimals.
    WORK = r"\d[\d.,()]*(?:\s*[-+*/×÷^x]\s*[\d.,()]*\d[)]*)+";
    /// Captures the result of a calculation, if the line ends there or continues with words.
    RESULT = r"^\s*=\s*(-?\d(?:[\d.,]*\d)?)\s*(?:[^\s\d+*/×÷^=-]|\n|$)";
    /// Matches a single-letter variable, except for `a` and for units (`140 m`).
    VARIABLE = r"(?:^\s*|[^A-Za-z'\s]|[^\d\s]\s+)[B-Zb-z](?:[^A-Za-z']|$)";
    /// Captures the number after the `=` of a calculation in a sentence.
    VALUE = r"^\s*(-?\$?-?\d[\d.,]*)(?:[^\d+*×÷^(-]|$)";
}

/// Rules that rewrite words in a completion as mathematical symbols, such as `infinity` as
/// `\infty`. Each rule has three parts: the symbols that the reference answer must contain for the
/// rule to apply, a regex for the words, and the replacement.
pub(super) static SIGN_WORDS: LazyLock<Vec<(&str, Regex, &str)>> = LazyLock::new(|| {
    let lines = r"
        (-\infty,\infty) (-\infty, => \b(?:all|every) real numbers?\b => (-\infty, \infty)
        \mathbb{R} ℝ => \b(?:all|every) real numbers?\b => \mathbb{R}
        \pm ± => \bplus or (?:minus |-)(\d) => \pm $1
        . => ([$€£]\d+)(?: and)? (\d\d) ?(?:cents?|pence|p)\b => $1.$2
        . => (\d+)( (?:dollar|euro|pound)s?)(?: and)? (\d\d) ?(?:cents?|pence|p)\b => $1.$3$2
        . => (\d+)( (?:dollar|euro|pound)s?)(?: and)? (\d) ?(?:cents?|pence|p)\b => $1.0$3$2
        - => (\d[\d.]*)((?: ?°[CF]?| \w+){0,2}) below (?:zero|0|freezing|sea level)\b => -$1$2
        0 => ([$€£]\d[\d.,]*)k\b => $1 thousand
        0 => ([$€£]\d[\d.,]*)m\b => $1 million
        \infty ∞ => \b(?:negative|minus) infinity\b|-\s?∞ => -\infty
        \infty ∞ => (?:\b(?:positive|plus) )?\binfinity\b|\+?∞ => \infty
        \emptyset \varnothing ∅ => \b(?:the )?empty set\b|\b(?:there (?:is|are) )?no (?:real )?solutions?\b|∅ => \emptyset
        \sqrt √ => \b(?:the )?square root of (\d+|[a-z]\b) => \sqrt{$1}
        / \frac 0. => (\d+) (?:out of|in) (?:the |every )?(\d+)\b => $1/$2
        \pi π => \bpi (?:over|divided by) (\d+) => \pi/$1
        ^2 ² ^{2} => (\w|\)) squared\b => $1^2
        \ge ≥ >= => \b(?:is )?(?:greater|more|larger) than or equal to\b => \geq
        \le ≤ <= => \b(?:is )?(?:less|smaller) than or equal to\b => \leq
        > => \b(?:is )?(?:greater|more|larger) than\b => >
        < => \b(?:is )?(?:less|smaller) than\b => <";
    let parts = lines.lines().filter_map(|line| {
        let (signs, rest) = line.trim().split_once(" => ")?;
        let (words, by) = rest.split_once(" => ")?;
        Some((signs, pattern(&format!("(?i){words}")), by))
    });
    parts.collect()
});
