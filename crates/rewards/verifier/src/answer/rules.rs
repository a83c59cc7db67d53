//! The patterns for answer extraction, which the other modules of the verifier share.
//!
//! **An answer** ([`super::read`]) is a multiple-choice letter, with or without the choice's text;
//! yes or no; a date or a time of day; words and names; code, which is compared token by token; or
//! mathematics, with or without a unit of measure.
//!
//! **The answer is searched for** ([`super::find`]) in this order:
//! 1. Only outside reasoning ([`tina_reply::ParsedReply`]). A truncated answer doesn't count.
//! 2. In the last closed box, including boxes that are joined to it by "and", "or" or a comma.
//! 3. After `17 + 25 =`, if the question is `17 + 25`.
//! 4. After a phrase such as "the answer is" ([`ANSWER_PHRASE`]).
//! 5. In the last sentence that has an answer. For a text answer this looks for the words of the
//!    reference answer ([`super::sentence`]). Otherwise it takes the result of a calculation, or
//!    the last number that is not from the question ([`super::figure`]).
//!
//! **An answer ends** with its sentence, or at a justification or a parenthetical remark
//! ([`ANSWER_END`], [`PARENTHETICAL_REMARK`]).
//!
//! **An answer is rejected** if it is negated ([`TRAILING_NEGATION_OR_COMPARISON`],
//! [`NEGATION_WORD`]), retracted ([`RETRACTION_WORD`]), or offers alternatives ("A or B").
//!
//! In the examples of matches, here and in the other modules, `\n` is a line break.

use std::sync::LazyLock;

use regex::Regex;

use crate::pattern::patterns;

/// The pattern of one piece of LaTeX or Markdown without content: a space, a delimiter or a font.
macro_rules! layout_markup {
    () => {
        concat!(
            r"(?:[\s$\\()\[\]{}~&]|\*\*|\\[:!]|\\hspace\{[^{}]*\}",
            r"|\\(?:q?quad|enspace|displaystyle|mbox|text(?:rm|bf|it|normal)?|math(?:rm|bf|it)))",
        )
    };
}

patterns! {
    /// Matches a multiple-choice letter, alone or as in `(C) 12`, `C. 12` and `option C`.
    CHOICE_LETTER_AND_TEXT = concat!(
        r"^(?:(?i:option|choice|answer)\s+)?(?:\(([A-Ja-j])\)",
        r"|([A-J])(?:[).:]|$)|([a-j])(?:\)|$))(?:[.,:](?:\s|$))?\s*(.*)$",
    );

    /// Matches a name's initials, as in `B. D. Ward`, which are not a choice letter.
    LEADING_INITIALS = r"^[A-Z]\. ?[A-Z]\.";

    /// Matches an initial and the first letter of the following name.
    /// Example: `J. Cole`.
    INITIAL_BEFORE_NAME = r"\b[A-Z]\.\s+\pL";

    /// Matches an integer with a base prefix, such as `0x2A` or `0b101`.
    BASE_PREFIXED_INTEGER = r"^0(?:[xX][0-9a-fA-F]+|b[01]+|o[0-7]+)\b";

    /// Captures the answer after a prefix, as in `Answer: 15`, `the total is 15` or `area = 15`.
    PREFIXED_ANSWER = r"^[A-Za-z][A-Za-z' -]{2,60}?(?:[:=]| is | are | equals )\s*(.+)$";

    /// Matches qualifiers such as "approximately" before an answer, which are ignored.
    /// Example: `about 12`.
    LEADING_QUALIFIERS = concat!(
        r"^(?i:(?:(?:approximately|about|roughly|around|exactly|only)\b",
        r"|=|≈|\\approx)\s*)+",
    );

    /// Matches punctuation that occurs in code, addresses and big-O notation, but not in ordinary
    /// words.
    /// Example: `O(n)`.
    CODE_PUNCTUATION = r"[+*/=<>#@&|\[\]{}%~]|\w\(|\w[.:]\w\w|\d\s?[.:-]\s?\d|^[^\w\s]+$";

    /// Matches reference answers that look numeric but are compared as text: scores, ranges, codes
    /// with a leading zero, sizes and names (`3-1`, `2008-09`, `10-15 minutes`, `02139`, `3x4`, `3
    /// Idiots`, `R2-D2`).
    NUMBER_LIKE_TEXT = concat!(
        r"^(?:0\d{3,}|[A-Z]\s?\d.*",
        r"|\$?\d+(?:[.,]\d+)*%?(?:\s?-\s?\$?\d+(?:[.,]\d+)*%?)+(?:\s?[A-Za-z]{2}.*)?",
        r"|\d+(?:\s?[xX]\s?\d+)+|\d[\d,.]*\s+([A-Z][a-z].*))$",
    );

    /// Matches phrases that introduce the answer, such as "the answer is" or `####`.
    ANSWER_PHRASE = concat!(
        r"(?i)####",
        r"|\banswers?\b(?:[^.\n:=]{0,80}?\b(?:is|are|was|(?:must|should|would|will|to) be)\b",
        r"|[^.\n:=]{0,30}?[:=])(?:\s*\*\*)?(?:\s*(?:is|are)?\s*[:=])?",
    );

    /// Matches a word that shows that the words after a number are a clause and not a unit: an
    /// auxiliary verb, a pronoun or a possessive. The first word is exempt, as in `1 can`.
    /// Example: `rooms are free`.
    AUXILIARY_OR_PRONOUN = concat!(
        r"\S\s+(?:is|are|was|were|has|have|had|do|does|did|will|would|can|cannot|could|should",
        r"|must|\w+n't|I|we|you|he|she|it|they|me|us|him|them|my|our|your|his|her|their)\b",
    );

    /// Matches words that join the parts of a unit, as in `dollars a week` or `cups of flour`.
    /// Example: `per`.
    UNIT_CONNECTOR_WORD = concat!(
        r"^(?:per|an?|each|every|of|in|on|at|for|to",
        r"|and|or|the|square|cubic|squared|cubed)$",
    );

    /// Matches "is", "are", "was", "were" or a colon at the end of a text, as in `The capital is`,
    /// after which an answer is expected.
    TRAILING_COPULA = r"(?i)(?:\b(?:is|are|was|were)|:)[\s*`$]*$";

    /// Matches words that retract an earlier statement.
    /// Example: `Wait, that is wrong`.
    RETRACTION_WORD = concat!(
        r"(?i)\b(?:wait|actually|correction|mistake|mistaken|wrong",
        r"|sorry|oops|incorrect|rather|scratch that|let me re)",
    );

    /// Matches the text that joins two `\boxed{…}` into one answer, such as a comma or "and",
    /// optionally followed by `x = `. Markup that only affects the layout may surround each part.
    /// Example: `$ and $`.
    BOX_SEPARATOR = concat!(
        r"^(?:\.|", layout_markup!(), r")*",
        r"(?:(?:[,;]|\b(?:and|or)\b)", layout_markup!(), r"*)+",
        r"(?:(?:\w{1,3}|\\[a-z]+)(?:_\{?\w\}?)?\s*&?=", layout_markup!(), r"*)?$",
    );

    /// Matches the end of an answer within a sentence.
    /// Example: `42 because it doubles`.
    ANSWER_END = concat!(
        r"(?i)\n|[.!?](?:\s|$)",
        r"|,?\s+(?:because|since|which|where|so that|as|but|not|when)\s",
        r"|,\s+so\s|\s\(",
    );

    /// Matches the end of a sentence.
    /// Example: `Done.`.
    SENTENCE_END = r"[.!?]+(?:\s+|$)|\n";

    /// Matches the punctuation and conjunctions that divide a sentence.
    /// Example: `red but small`.
    SENTENCE_PART_SEPARATOR = concat!(
        r"(?i)[,;:()]|\s-\s",
        r"|\b(?:because|since|but|which|who|so|then|therefore|thus|hence)\b",
    );

    /// Captures a parenthetical remark and the word before it.
    /// Example: `42 (rounded)`.
    PARENTHETICAL_REMARK = r"([^\s()\[\]]*)\s+[(\[]([^()\[\]]*)[)\]]";

    /// Captures a causal or temporal clause after a number, as in `42, since 17 + 25 = 42` or `7
    /// after 2 left`.
    JUSTIFICATION_AFTER_NUMBER = concat!(
        r"(?i)\d.*?([,\s(]+(?:because|since)\s.*",
        r"|,\s+(?:having|given that|as (?:it|they|there|s?he|we|that|the))\s.*",
        r"|\safter (?:\w+ing|s?he|it|they|\d+)\s[^,]*)$",
    );

    /// Captures an answer on the first line that is followed by a heading such as `Explanation:`.
    /// Example: `42\nExplanation:`.
    ANSWER_BEFORE_EXPLANATION = concat!(
        r"(?i)^\s*([^\n]*\d[^\n]*?)\s*\n\W*",
        r"(?:explanation|reason(?:ing)?|why)\W*:",
    );

    /// Matches a conclusion inside a causal clause, as in `since he had 11, he has 7`.
    CONCLUSION_IN_CAUSAL_CLAUSE = concat!(
        r"(?i),\s+(?:so|then|thus|therefore|i|he|she|it|we|you|they|there)\s.*\d",
        r"|^\safter.*\d\D*\s(?:s?he|it|they|there)\s.*\d",
    );

    /// Captures the main clause of a sentence that begins with a causal clause.
    /// Example: `Since 4 left, there are 7`.
    MAIN_CLAUSE_AFTER_CAUSE = concat!(
        r"(?i)^(?:since|because|as|after|given|when)\s.*?,\s+",
        r"((?:i|he|she|it|we|you|they|there|the|an?|(?-i:[A-Z])\w+)\s[^,]*\d.*)$",
    );

    /// Captures a number that is followed by a total, as in `4 out of 5 stars` or `a 4 on a scale
    /// from 1 to 5`.
    NUMBER_OUT_OF_TOTAL = concat!(
        r"(?i)(\d\S*(?:\s+[a-z]+){0,4}?)\s+(?:out of|on a scale (?:of|from) \d+ ?(?:to|-)",
        r"|of (?:the|their|his|her|its|our|my|your|all)) (?:\w+ )?\d[\d,.]*\b",
    );

    /// Captures a spelled-out count before a total, as in `Seven of the 12 eggs`.
    COUNT_WORD_BEFORE_TOTAL = r"(?i)\b([a-z]+)( (?:out )?of (?:the |these |those )?\d)";

    /// Matches phrases that mean 0, such as `there are no candles left` or `none of them`.
    ZERO_PHRASE = concat!(
        r"(?i)\bnone\b(?: of (?:the|them|these)\b)?",
        r"|\b(?:no(?: more)? \w*[^s\W]s",
        r"|(?:no \w+|nothing) (?:is|was|left|remains)|\w+n't(?: have| be)? any)\b",
    );

    /// Matches a question that may request a rating, for which `9/10` means 9. A range counts only
    /// if it doesn't describe a noun, as it does in `How many numbers from 1 to 9 are even?`
    /// Example: `How many stars?`.
    RATING_MENTION = concat!(
        r"(?i)\b(?:scor|rat(?:e|ed|ing)\b|grad(?:e|ing)|stars?\b|scale\b|out of \d",
        r"|(?:from|between) [01](?: \([^()]*\))? (?:to|and) \d+\s*(?:[^\w\s]|$|how\b)",
        r"|[01] ?[-–] ?\d+\))",
    );

    /// Matches a question that does request a rating, as `Grade this essay` and `How many stars?` do.
    RATING_REQUEST = concat!(
        r"(?i)\b(?:(?:rate|grade|score|mark) (?:it|this|these|the|my)|rating|how many stars",
        r"|(?:what|which|(?:give|assign|predict)(?: \S+){1,3}) (?:score|grade|mark))\b",
    );

    /// Matches a question that asks for a quotient, even if it is about ratings.
    /// Example: `What is the probability`.
    QUOTIENT_REQUEST = concat!(
        r"(?i)\b(?:what(?:'s| is)?|find|compute|calculate) (?:the )?(?:probability",
        r"|chance|fraction|proportion|portion|share|part|ratio|rate|slope|scale factor)\b",
    );

    /// Captures the top of a scale, as in `0-20`, `from 1 (poor) to 7`, `out of 4`, `7-point` or
    /// `6 = highest`.
    SCALE_MAXIMUM = concat!(
        r"(?i)\b(?:[01](?:\.0)?(?: \([^()]*\))? ?(?:to|and|through|-|–)",
        r"|out of|maximum(?: of| is|:)?|scale of) ?(\d+)",
        r"|\b(\d+)(?:-point| ?(?:=|is|being) (?:the )?(?:best|highest|most|excellent))",
    );

    /// Matches the leading parts of a compound quantity.
    /// Example: "1 hour and ", before `30 minutes`.
    LEADING_QUANTITY_PARTS = r"(?:\b\d+ ?[A-Za-z]+,? (?:and )?){1,3}$";

    /// Matches a negation or a comparison, which rules out the following number or letter as the
    /// answer.
    /// Example: `more than`.
    TRAILING_NEGATION_OR_COMPARISON = concat!(
        r"(?i)\b(?:not|at least|at most",
        r"|(?:more|less|fewer|greater|larger|bigger|smaller|higher|lower) than)\s*$",
    );

    /// Matches a negation word, in several languages.
    /// Example: `never`.
    NEGATION_WORD = concat!(
        r"^(?:not|no|nothing|never|neither|nor|cannot|cant|isnt|arent|wasnt|werent|dont",
        r"|doesnt|didnt|hasnt|havent|than|either|nicht|kein|nie|pas|non|нет|не|不|没)$",
    );

    /// Matches the phrase that introduces a question's class labels.
    /// Example: `Choose one of these:`.
    LABEL_LIST_INTRODUCTION = concat!(
        r"(?i)\b(?:(?:one of|options|choices|labels|categories",
        r"|classes|choose|pick|select)\b[^.\n:]{0,60}:|classify\b",
        r"|(?:answer|reply|respond) with\b|is (?:it|this|that|the)\b[^.?\n]*\bor\b)",
    );

    /// Captures the subject of a question such as `What is the intent?` or `Which phone is the
    /// cheapest?`
    QUESTION_SUBJECT = r"(?i)\b(?:what|which|who)(?: \w+)? (?:is|are) ([^?\n]{1,40})\?";

    /// Captures the words of a "how many" or "how much" question that say which quantity is wanted,
    /// without the counted noun. `how many rolls are left?` gives `left`.
    /// Example: `How much money does Tia have?`.
    REQUESTED_QUANTITY = concat!(
        r"(?i)\bhow many\s([^?\n]*\sthere\b[^?\n]*)\?",
        r"|\b(?:how (?:many|much)",
        r"(?:[^?\n]*?\b(?:is|are|was|were|do|does|did|has|have|had|will|can)\b|\s\w+\s)?",
        r"|how|what|which|when|who)\b([^?\n]+)\?",
    );

    /// Matches the boundary between two clauses.
    /// Example: `Ravi is 13 and Tia is 22`.
    CLAUSE_BOUNDARY = concat!(
        r"(?i)[,;:]\s+",
        r"|\s(?:and|but|while|whereas|after|because|since|when|besides",
        r"|in addition to|along with|as well as|compared (?:to|with))\s",
    );

    /// Matches stop words, which don't indicate a clause's topic.
    /// Example: `of`.
    STOP_WORD = concat!(
        r"^(?:[a-z]|is|are|was|were|do|does|did|has|have|had|will|can|get|got",
        r"|gets|there|it|he|she|they|we|you|them|his|her|their|its|of|in|on|at",
        r"|to|for|from|by|with|as|or|and|each|every|one|now|still|more|other",
        r"|plus|minus|times|equals|hours?|minutes?|seconds?|cents?|inch(?:es)?)$",
    );

    /// Matches words that mark a clause as a total or a conclusion.
    /// Example: `altogether`.
    TOTAL_OR_CONCLUSION_WORD = concat!(
        r"(?i)=|\b(?:so|then|thus|hence|therefore|that|this|these|which|makes?|gives?",
        r"|means?|leav(?:es|ing)|total|all|altogether|together|sum|result|answer|now)\b",
    );

    /// Captures an item of a list in the question, without its description.
    /// Example: `- Billing: invoices and refunds`.
    LIST_ITEM_NAME = r"(?m)^[ \t]*(?:[-*•]|\d+[.)])[ \t]+([^:\n]{1,60})";

    /// Matches words such as "choose" or "recommend", which indicate that a nearby class label is
    /// the model's answer.
    /// Example: `recommend`.
    SELECTION_WORD = concat!(
        r"^(?:(?:answer|label|option|choice|choose|pick|select|need|call|suggest",
        r"|recommend|fit|suit|win|belong|handle|assign|route|forward|guess)[sd]?|categor.*",
        r"|classif.*|class|team|department|go|goes|send|case|matter|correct|right|best)$",
    );

    /// Matches words that assign a class label, as in `this is LABEL` or `it falls under LABEL`.
    /// Example: `under`.
    LABEL_ASSIGNMENT_WORD = concat!(
        r"^(?:is|are|was|be|being|feels|looks",
        r"|seems|sounds|as|say|about|under)$",
    );

    /// Matches words such as "might", which show that the model isn't committing to the class label
    /// that follows.
    /// Example: `might`.
    UNCERTAINTY_WORD = r"^(?:could|might|may|if|whether)$";

    /// Matches words such as "message" or "review", which refer to the text being classified or to
    /// its author.
    /// Example: `review`.
    INPUT_OR_AUTHOR_WORD = concat!(
        r"^(?:this|text|message|review|sentence|article|e?mail|ticket",
        r"|comment|tweet|post|headline|question|request|user|customer",
        r"|client|person|speaker|writer|author|reviewer|sender|they|he|she)$",
    );

    /// Matches text that looks like a class label but is not the model's answer: the article `A`,
    /// pronouns that are spelled like labels (`IT`, `US`), labels that are negated together, labels
    /// in a comparison (`rather than A`, but not `over to A`), and listed candidates (`Between A
    /// and B, …`).
    /// Example: `rather than billing`.
    LABEL_LOOKALIKE = concat!(
        r"^[^:]*:\s*(?:no|false)\W*$|^\s*A\b",
        r"|\b(?:[Rr]ather than|instead of|than|over)\s(?:[^t]|t[^o])[^,;]*",
        r"|^\s*(?:(?:Out o|O)f|From|Among|Between|Given)\b.*?\s(?:and|or)\s[^,]*?(?:,|\bI\b)",
        r"|\b(?:[Ii]t(?:'s)?|us)\b",
        r"|\b(?:no|not|neither|without|\w+n't)(?:\s+(?:about|an?|in|for|to))?",
        r"(?:\s+\w+,)*\s+\w+,?\s+(?:or|nor)\s+\w+",
    );

    /// Matches currency names and symbols, with one capture group per currency.
    /// Example: `euros`.
    CURRENCY = concat!(
        r"(?i)(\bR\$|\b(?:BRL|reais)\b)",
        r"|(\$|\b(?:USD|dollars?|bucks?)\b)",
        r"|(€|\b(?:EUR|euros?)\b)",
        r"|(£|\b(?:GBP|pounds?)\b)",
        r"|\b(?:(JPY|yen)|(CNY|RMB|yuan)|(CHF|francs?)",
        r"|(SEK|NOK|DKK|kr|kron[aeo]r?)|(CZK|Kč|korun\w*)|(PLN|z[łl]\w*))\b",
        r"|(₹|\b(?:INR|Rs|rupees?)\b)",
        r"|(₩|\bKRW\b)",
    );

    /// Matches the special tokens of a chat template.
    /// Example: `<|im_start|>`.
    CHAT_TEMPLATE_TOKEN = r"<[^<>\n]{1,30}>|\[/?INST\]";

    /// Matches the fence of a Markdown code block.
    /// Example: ```` ```python ````.
    CODE_FENCE = r"(?m)^\s*```\w*\s*$";

    /// Matches a question that requests items in a particular order.
    /// Example: `Sort these numbers`.
    ORDERING_REQUEST = concat!(
        r"(?i)\b(?:re)?(?:sort|arrange|order|rank)(?:ed|s)? ",
        r"(?:the|these|them|from|by|all|it|in|following|-?\d)",
        r"|\b(?:ascending|descending|(?:in|the) (?:\w+ )?(?:right|correct|alphabetical",
        r"|numerical|chronological|increasing|decreasing|reverse) order)\b",
    );

    /// Captures a numbered list item without its number.
    /// Example: `Step 2: Add the rest`.
    NUMBERED_LIST_ITEM = concat!(
        r"^[\s*#>-]*(?:(?i:step|part)\s*\d+\b[.:)*\s]*(.*)",
        r"|\d{1,2}[.)]\s+(\**[A-Za-z].*))$",
    );

    /// Matches a later result after a calculation, as in `40 - 13 = 27 are left, and with 6 new
    /// ones he has 33`.
    LATER_RESULT = concat!(
        r"(?i),.*\b(?:i|he|she|it|we|they|there) (?:now )?",
        r"(?:has|have|is|are) (?:now |only )?\$?\d",
    );

    /// Matches words that introduce a conclusion.
    /// Example: `therefore`.
    CONCLUSION_WORD = r"(?i)\b(?:so|therefore|thus|hence|then|now|leaving|leaves)\b";

    /// Captures a multiple-choice letter in prose: after a word such as "option", in parentheses,
    /// at the start or end of the text, or within non-Latin text.
    /// Example: `I pick option B.`.
    CHOICE_LETTER_IN_PROSE = concat!(
        r"(?:^|\n|\b(?i:option|choice|answer)\s|[^\x00-\x7f]\s)\W*",
        r"([A-J])(?:\W*(?:\n|$)|[).:,]|\s+is\b|\s[^\x00-\x7f])",
        r"|\(([A-Ja-j])\)",
        r"|\b([A-J]) is (?i:correct|right)",
        r"|\b([A-J])\W*$",
        r"|^\W*([a-j])(?:\)|\W*$)",
    );

    /// Matches the text between two letters that are listed as alternatives, so that neither is the
    /// answer.
    /// Example: `) or (`.
    ALTERNATIVES_SEPARATOR = r"^\W*(?:,|/|\b(?:or|and)\b(?:\s+[a-z]+)?)\W*$";

    /// Matches an arithmetic expression of integers or decimals.
    /// Example: `17 + 25`.
    ARITHMETIC_EXPRESSION = r"\d[\d.,()]*(?:\s*[-+*/×÷^x]\s*[\d.,()]*\d[)]*)+";

    /// Captures the result of a calculation, if the line ends there or continues with words.
    /// Example: `= 42 apples`.
    CALCULATION_RESULT = r"^\s*=\s*(-?\d(?:[\d.,]*\d)?)\s*(?:[^\s\d+*/×÷^=-]|\n|$)";

    /// Matches a single-letter variable, except for `a` and for units (`140 m`).
    /// Example: `2x + 1`.
    SINGLE_LETTER_VARIABLE = r"(?:^\s*|[^A-Za-z'\s]|[^\d\s]\s+)[B-Zb-z](?:[^A-Za-z']|$)";

    /// Captures the number after the `=` of a calculation in a sentence.
    /// Example: `$27 in total`.
    NUMBER_AFTER_EQUALS = r"^\s*(-?\$?-?\d[\d.,]*)(?:[^\d+*×÷^(-]|$)";
}

// These patterns match the words that `SYMBOL_REWRITES` replaces.
patterns! {
    /// Example: `all real numbers`.
    ALL_REAL_NUMBERS = r"(?i)\b(?:all|every) real numbers?\b";

    /// Example: `plus or minus 3`.
    PLUS_OR_MINUS = r"(?i)\bplus or (?:minus |-)(\d)";

    /// Example: `$3 and 50 cents`.
    CURRENCY_SYMBOL_AMOUNT_AND_CENTS = r"(?i)([$€£]\d+)(?: and)? (\d\d) ?(?:cents?|pence|p)\b";

    /// Example: `3 dollars and 50 cents`.
    AMOUNT_AND_TWO_DIGIT_CENTS = concat!(
        r"(?i)(\d+)( (?:dollar|euro|pound)s?)",
        r"(?: and)? (\d\d) ?(?:cents?|pence|p)\b",
    );

    /// Example: `3 dollars and 5 cents`.
    AMOUNT_AND_ONE_DIGIT_CENTS = concat!(
        r"(?i)(\d+)( (?:dollar|euro|pound)s?)",
        r"(?: and)? (\d) ?(?:cents?|pence|p)\b",
    );

    /// Example: `5 degrees below zero`.
    NUMBER_BELOW_ZERO = concat!(
        r"(?i)(\d[\d.]*)((?: ?°[CF]?| \w+){0,2}) below ",
        r"(?:zero|0|freezing|sea level)\b",
    );

    /// Example: `$40k`.
    AMOUNT_IN_THOUSANDS = r"(?i)([$€£]\d[\d.,]*)k\b";

    /// Example: `$2.5m`.
    AMOUNT_IN_MILLIONS = r"(?i)([$€£]\d[\d.,]*)m\b";

    /// Example: `minus infinity`.
    NEGATIVE_INFINITY = r"(?i)\b(?:negative|minus) infinity\b|-\s?∞";

    /// Example: `positive infinity`.
    POSITIVE_INFINITY = r"(?i)(?:\b(?:positive|plus) )?\binfinity\b|\+?∞";

    /// Example: `there are no real solutions`.
    EMPTY_SET = r"(?i)\b(?:the )?empty set\b|\b(?:there (?:is|are) )?no (?:real )?solutions?\b|∅";

    /// Example: `the square root of 2`.
    SQUARE_ROOT = r"(?i)\b(?:the )?square root of (\d+|[a-z]\b)";

    /// Example: `3 out of 4`.
    FRACTION_IN_WORDS = r"(?i)(\d+) (?:out of|in) (?:the |every )?(\d+)\b";

    /// Example: `pi over 2`.
    FRACTION_OF_PI = r"(?i)\bpi (?:over|divided by) (\d+)";

    /// Example: `x squared`.
    SQUARED_TERM = r"(?i)(\w|\)) squared\b";

    /// Example: `is greater than or equal to`.
    GREATER_OR_EQUAL = r"(?i)\b(?:is )?(?:greater|more|larger) than or equal to\b";

    /// Example: `is less than or equal to`.
    LESS_OR_EQUAL = r"(?i)\b(?:is )?(?:less|smaller) than or equal to\b";

    /// Example: `is greater than`.
    GREATER_THAN = r"(?i)\b(?:is )?(?:greater|more|larger) than\b";

    /// Example: `is less than`.
    LESS_THAN = r"(?i)\b(?:is )?(?:less|smaller) than\b";
}

/// Rules that rewrite words in a completion as mathematical symbols, such as `infinity` as
/// `\infty`. Each rule has three parts: the symbols that the reference answer must contain for the
/// rule to apply, a regex for the words, and the replacement.
pub(super) static SYMBOL_REWRITES: [(&str, &LazyLock<Regex>, &str); 20] = [
    (
        r"(-\infty,\infty) (-\infty,",
        &ALL_REAL_NUMBERS,
        r"(-\infty, \infty)",
    ),
    (r"\mathbb{R} ℝ", &ALL_REAL_NUMBERS, r"\mathbb{R}"),
    (r"\pm ±", &PLUS_OR_MINUS, r"\pm $1"),
    (".", &CURRENCY_SYMBOL_AMOUNT_AND_CENTS, "$1.$2"),
    (".", &AMOUNT_AND_TWO_DIGIT_CENTS, "$1.$3$2"),
    (".", &AMOUNT_AND_ONE_DIGIT_CENTS, "$1.0$3$2"),
    ("-", &NUMBER_BELOW_ZERO, "-$1$2"),
    ("0", &AMOUNT_IN_THOUSANDS, "$1 thousand"),
    ("0", &AMOUNT_IN_MILLIONS, "$1 million"),
    (r"\infty ∞", &NEGATIVE_INFINITY, r"-\infty"),
    (r"\infty ∞", &POSITIVE_INFINITY, r"\infty"),
    (r"\emptyset \varnothing ∅", &EMPTY_SET, r"\emptyset"),
    (r"\sqrt √", &SQUARE_ROOT, r"\sqrt{$1}"),
    (r"/ \frac 0.", &FRACTION_IN_WORDS, "$1/$2"),
    (r"\pi π", &FRACTION_OF_PI, r"\pi/$1"),
    ("^2 ² ^{2}", &SQUARED_TERM, "$1^2"),
    (r"\ge ≥ >=", &GREATER_OR_EQUAL, r"\geq"),
    (r"\le ≤ <=", &LESS_OR_EQUAL, r"\leq"),
    (">", &GREATER_THAN, ">"),
    ("<", &LESS_THAN, "<"),
];
