//! How answers are written: the rules that the other files go by.
//!
//! **What an answer is** ([`super::read`]): the letter of a multiple choice, with or without what stands behind
//! it; yes or no; a date or a time of day; words and names; code, which is compared as it is written; and
//! mathematics, with or without a unit of measure.
//!
//! **Where it stands** ([`super::find`]), in this order:
//! 1. Behind `</think>`, if anything does. What was cut off is no answer.
//! 2. In the last closed box, with those that "and", "or" or a comma join to it.
//! 3. Asked for `17 + 25`, behind `17 + 25 =`.
//! 4. Behind words that announce it: [`ANNOUNCES`].
//! 5. In the last sentence that has one: the gold's own words, where it has words ([`super::sentence`]); else what
//!    a calculation comes to, or the last number that the question didn't have ([`super::figure`]).
//!
//! **What ends it**: its sentence, a reason, or an explanation in brackets ([`ENDS`], [`ASIDE`]).
//!
//! **What is no answer**: what is denied ([`DENIED`], [`DENIES`]) or taken back ([`CORRECTS`]), and "A or B".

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
    /// A letter of a choice: `(C) 12`, `C. 12`, `option C`; or alone.
    CHOICE = r"^(?:(?i:option|choice|answer)\s+)?(?:\(([A-Ja-j])\)|([A-J])(?:[).:]|$)|([a-j])(?:\)|$))(?:[.,:](?:\s|$))?\s*(.*)$";
    /// Initials of a name, which are no choice: `B. D. Ward`.
    INITIALS = r"^[A-Z]\. ?[A-Z]\.";
    /// An initial, and what begins a name behind it.
    INITIAL = r"\b[A-Z]\.\s+\pL";
    /// A whole number in a base that its beginning says: `0x2A`, `0b101`.
    BASED = r"^0(?:[xX][0-9a-fA-F]+|b[01]+|o[0-7]+)\b";
    /// A label before an answer: `Answer: 15`, `the total is 15`, `area = 15`.
    LABEL = r"^[A-Za-z][A-Za-z' -]{2,60}?(?:[:=]| is | are | equals )\s*(.+)$";
    /// Words and signs that say nothing before an answer.
    HEDGE = r"^(?i:(?:(?:approximately|about|roughly|around|exactly|only)\b|=|≈|\\approx)\s*)+";
    /// Signs that code, addresses and orders of growth have, and words have not.
    SIGNS = r"[+*/=<>#@&|\[\]{}%~]|\w\(|\w[.:]\w\w|\d\s?[.:-]\s?\d|^[^\w\s]+$";
    /// Golds that count as they are written, though they begin with a number: a score, a span, a code with a zero
    /// before it, a size, a name (`3-1`, `2008-09`, `10-15 minutes`, `02139`, `3x4`, `3 Idiots`, `R2-D2`).
    LITERAL = r"^(?:0\d{3,}|[A-Z]\s?\d.*|\$?\d+(?:[.,]\d+)*%?(?:\s?-\s?\$?\d+(?:[.,]\d+)*%?)+(?:\s?[A-Za-z]{2}.*)?|\d+(?:\s?[xX]\s?\d+)+|\d[\d,.]*\s+([A-Z][a-z].*))$";
    /// Words behind which the answer stands.
    ANNOUNCES = r"(?i)####|\banswers?\b(?:[^.\n:=]{0,80}?\b(?:is|are|was|(?:must|should|would|will|to) be)\b|[^.\n:=]{0,30}?[:=])(?:\s*\*\*)?(?:\s*(?:is|are)?\s*[:=])?";
    /// What begins and what ends an answer that is marked, and what stands before it in JSON.
    MARK = r#"(?i)[<\[](?:final[_ ]?)?(?:answer|solution)[>\]]|["'](?:final_?)?answer["']\s*:\s*"#;
    MARK_END = r"(?i)[<\[]/(?:final[_ ]?)?(?:answer|solution)[>\]]";
    /// Words behind which a text may end with the gold.
    IS = r"(?i)(?:\b(?:is|are|was|were)|:)[\s*`$]*$";
    /// Words that take back what was said before.
    CORRECTS = r"(?i)\b(?:wait|actually|correction|mistake|mistaken|wrong|sorry|oops|incorrect|rather|scratch that|let me re)";
    /// What may stand between boxes that are one answer, `x = ` of the next included.
    JOINS = r"^[\s$\\)(\].]*(?:,|;|,?\s*\b(?:and|or)\b)[\s$\\(\[]*(?:\w{1,3}\s*=\s*)?$";
    /// What ends an answer in a sentence.
    ENDS = r"(?i)\n|[.!?](?:\s|$)|,?\s+(?:because|since|which|where|so that|as|but|not|when)\s|,\s+so\s|\s\(";
    /// What ends a sentence.
    STOP = r"[.!?]+(?:\s+|$)|\n";
    /// What divides a sentence.
    PARTS = r"(?i)[,;:()]|\s-\s|\b(?:because|since|but|which|who|so|then|therefore|thus|hence)\b";
    /// Brackets in a sentence, and the word before them.
    ASIDE = r"([^\s()\[\]]*)\s+[(\[]([^()\[\]]*)[)\]]";
    /// Behind a number, why it is so, or since when: `42, since 17 + 25 = 42`, `7 after 2 left`.
    REASON = r"(?i)\d.*?([,\s(]+(?:because|since)\s.*|,\s+(?:having|given that|as (?:it|they|there|s?he|we|that|the))\s.*|\safter (?:\w+ing|s?he|it|they|\d+)\s[^,]*)$";
    /// A first line that answers, before the heading of its explanation.
    EXPLAINED = r"(?i)^\s*([^\n]*\d[^\n]*?)\s*\n\W*(?:explanation|reason(?:ing)?|why)\W*:";
    /// In a reason, what follows from it: `since he had 11, he has 7`.
    FOLLOWS = r"(?i),\s+(?:so|then|thus|therefore|i|he|she|it|we|you|they|there)\s.*\d|^\safter.*\d\D*\s(?:s?he|it|they|there)\s.*\d";
    /// A reason that begins a sentence, and the statement behind it.
    LEADS = r"(?i)^(?:since|because|as|after|given|when)\s.*?,\s+((?:i|he|she|it|we|you|they|there|the|an?|(?-i:[A-Z])\w+)\s[^,]*\d.*)$";
    /// Behind a number, how many there are in all: `4 out of 5 stars`, `a 4 on a scale from 1 to 5`.
    OUT_OF = r"(?i)(\d\S*(?:\s+[a-z]+){0,4}?)\s+(?:out of|on a scale (?:of|from) \d+ ?(?:to|-)|of (?:the|their|his|her|its|our|my|your|all)) (?:\w+ )?\d[\d,.]*\b";
    /// A word before how many there are in all: `Seven of the 12 eggs`.
    SHARE = r"(?i)\b([a-z]+)( (?:out )?of (?:the |these |those )?\d)";
    /// Words for 0: `there are no candles left`, `none of them`.
    NONE = r"(?i)\bnone\b(?: of (?:the|them|these)\b)?|\b(?:no(?: more)? \w*[^s\W]s|(?:no \w+|nothing) (?:is|was|left|remains)|\w+n't(?: have| be)? any)\b";
    /// A question for a score: `9/10` is 9 then.
    SCORE = r"(?i)\b(?:scor|rat(?:e|ing)\b|grade|stars\b|scale\b|from 1 to \d)";
    /// Before the last part of a quantity, the others.
    QUANTITY = r"(?:\b\d+ ?[A-Za-z]+,? (?:and )?){1,3}$";
    /// Before a number or a letter that is not the answer.
    DENIED = r"(?i)\b(?:not|at least|at most|(?:more|less|fewer|greater|larger|bigger|smaller|higher|lower) than)\s*$";
    /// Words that deny what they stand beside.
    DENIES = r"^(?:not|no|nothing|never|neither|nor|cannot|cant|isnt|arent|wasnt|werent|dont|doesnt|didnt|hasnt|havent|than|either|nicht|kein|nie|pas|non|нет|не|不|没)$";
    /// Words before the labels that a question offers.
    OFFERS = r"(?i)\b(?:(?:one of|options|choices|labels|categories|classes|choose|pick|select)\b[^.\n:]{0,60}:|classify\b|(?:answer|reply|respond) with\b|is (?:it|this|that|the)\b[^.?\n]*\bor\b)";
    /// What a question asks for: `What is the intent?`, `Which phone is the cheapest?`
    ASKED = r"(?i)\b(?:what|which|who)(?: \w+)? (?:is|are) ([^?\n]{1,40})\?";
    /// The words that a question asks about, without what is counted: `left` of `how many rolls are left?`
    ASKS = r"(?i)\bhow many\s([^?\n]*\sthere\b[^?\n]*)\?|\b(?:how (?:many|much)(?:[^?\n]*?\b(?:is|are|was|were|do|does|did|has|have|had|will|can)\b|\s\w+\s)?|how|what|which|when|who)\b([^?\n]+)\?";
    /// What divides a sentence into statements.
    CLAUSES = r"(?i)[,;:]\s+|\s(?:and|but|while|whereas|after|because|since|when|besides|in addition to|along with|as well as|compared (?:to|with))\s";
    /// Words that don't say what a statement is about.
    FILLS = r"^(?:[a-z]|is|are|was|were|do|does|did|has|have|had|will|can|get|got|gets|there|it|he|she|they|we|you|them|his|her|their|its|of|in|on|at|to|for|from|by|with|as|or|and|each|every|one|now|still|more|other|plus|minus|times|equals|hours?|minutes?|seconds?|cents?|inch(?:es)?)$";
    /// Words of a statement that sums up the others.
    TOTAL = r"(?i)=|\b(?:so|then|thus|hence|therefore|that|this|these|which|makes?|gives?|means?|leav(?:es|ing)|total|all|altogether|together|sum|result|answer|now)\b";
    /// An item of a list in the question, without what explains it.
    BULLET = r"(?m)^[ \t]*(?:[-*•]|\d+[.)])[ \t]+([^:\n]{1,60})";
    /// Words beside the label that someone decides for.
    CHOOSES = r"^(?:(?:answer|label|option|choice|choose|pick|select|need|call|suggest|recommend|fit|suit|win|belong|handle|assign|route|forward|guess)[sd]?|categor.*|classif.*|class|team|department|go|goes|send|case|matter|correct|right|best)$";
    /// Words between the text and its label: `this is _`, `it falls under _`.
    IS_LABEL = r"^(?:is|are|was|be|being|feels|looks|seems|sounds|as|say|about|under)$";
    /// Words before a label that may be the one, or not.
    OPEN = r"^(?:could|might|may|if|whether)$";
    /// Words for the text that has a label, and for who wrote it.
    TEXT = r"^(?:this|text|message|review|sentence|article|e?mail|ticket|comment|tweet|post|headline|question|request|user|customer|client|person|speaker|writer|author|reviewer|sender|they|he|she)$";
    /// What names no label in a sentence: an article, pronouns that may be spelled like one (`IT`, `US`), and several
    /// that are denied together, compared with the label (but not in `over to A`), or only offered (`Between A and B, …`).
    NO_LABELS = r"^[^:]*:\s*(?:no|false)\W*$|^\s*A\b|\b(?:[Rr]ather than|instead of|than|over)\s(?:[^t]|t[^o])[^,;]*|^\s*(?:(?:Out o|O)f|From|Among|Between|Given)\b.*?\s(?:and|or)\s[^,]*?(?:,|\bI\b)|\b(?:[Ii]t(?:'s)?|us)\b|\b(?:no|not|neither|without|\w+n't)(?:\s+(?:about|an?|in|for|to))?(?:\s+\w+,)*\s+\w+,?\s+(?:or|nor)\s+\w+";
    /// Names of a currency, a group for each.
    CURRENCY = r"(?i)(\bR\$|\b(?:BRL|reais)\b)|(\$|\b(?:USD|dollars?|bucks?)\b)|(€|\b(?:EUR|euros?)\b)|(£|\b(?:GBP|pounds?)\b)|\b(?:(JPY|yen)|(CNY|RMB|yuan)|(CHF|francs?)|(SEK|NOK|DKK|kr|kron[aeo]r?)|(CZK|Kč|korun\w*)|(PLN|z[łl]\w*))\b|(₹|\b(?:INR|Rs|rupees?)\b)|(₩|\bKRW\b)";
    /// Marks of a chat's turns.
    TAGS = r"<[^<>\n]{1,30}>|\[/?INST\]";
    /// Tokens that end a turn, and were decoded with the text.
    TURN = r"(?:\s*(?:</s>|<\|\w+\|>))+\s*$";
    /// The marks of a block of code.
    FENCE = r"(?m)^\s*```\w*\s*$";
    /// Where the question asks for an order.
    ORDER = r"(?i)\b(?:re)?(?:sort|arrange|order|rank)(?:ed|s)? (?:the|these|them|from|by|all|it|in|following|-?\d)|\b(?:ascending|descending|(?:in|the) (?:\w+ )?(?:right|correct|alphabetical|numerical|chronological|increasing|decreasing|reverse) order)\b";
    /// Before a list's item, its number.
    ITEM = r"^[\s*#>-]*(?:(?i:step|part)\s*\d+\b[.:)*\s]*(.*)|\d{1,2}[.)]\s+(\**[A-Za-z].*))$";
    /// Behind a result, a later one: `40 - 13 = 27 are left, and with 6 new ones he has 33`.
    LATER = r"(?i),.*\b(?:i|he|she|it|we|they|there) (?:now )?(?:has|have|is|are) (?:now |only )?\$?\d";
    /// Between what was known and what follows from it.
    CONCLUDES = r"(?i)\b(?:so|therefore|thus|hence|then|now|leaving|leaves)\b";
    /// The letter of a choice: behind a word for one, in brackets, at an end, or among another alphabet.
    LETTER = r"(?:^|\n|\b(?i:option|choice|answer)\s|[^\x00-\x7f]\s)\W*([A-J])(?:\W*(?:\n|$)|[).:,]|\s+is\b|\s[^\x00-\x7f])|\(([A-Ja-j])\)|\b([A-J]) is (?i:correct|right)|\b([A-J])\W*$|^\W*([a-j])(?:\)|\W*$)";
    /// Between two letters of which neither is the answer.
    CHOICES = r"^\W*(?:,|/|\b(?:or|and)\b(?:\s+[a-z]+)?)\W*$";
    /// A calculation with whole numbers or decimals.
    WORK = r"\d[\d.,()]*(?:\s*[-+*/×÷^x]\s*[\d.,()]*\d[)]*)+";
    /// What it comes to, if the line ends there or goes on in words.
    RESULT = r"^\s*=\s*(-?\d(?:[\d.,]*\d)?)\s*(?:[^\s\d+*/×÷^=-]|\n|$)";
    /// A variable: a single letter, but for `a` and a unit (`140 m`).
    VARIABLE = r"(?:^\s*|[^A-Za-z'\s]|[^\d\s]\s+)[B-Zb-z](?:[^A-Za-z']|$)";
    /// What a calculation in a sentence comes to.
    VALUE = r"^\s*(-?\$?-?\d[\d.,]*)(?:[^\d+*×÷^(-]|$)";
}

/// Signs that a gold may have, the words for them, and how these are read.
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
