//! Tables of LaTeX commands, and of the Unicode characters and plain words that are equivalent to
//! them.

use std::{collections::HashMap, sync::LazyLock};

use super::{Constant, Function, Relation, SetOperation, Token, lexer::Side};

#[derive(Clone, Debug)]
pub(super) enum Command {
    Token(Token),
    Space,
    /// The command is ignored, but its argument is kept (`\displaystyle`, `\boxed`, `\big`).
    Skip,
    /// The command and its argument are both ignored (`\hspace{1em}`).
    SkipGroup,
    /// The argument is text. The flag is true for `\mathrm`, whose argument may also be a function
    /// or an upright letter.
    Text(bool),
    /// A math font command such as `\mathbf`.
    Letters,
    /// An accent or `\mathbb`, with its canonical name.
    Accent(&'static str),
    Operator,
    /// A command such as `\left` or `\bigr`, which marks the next delimiter as opening or closing.
    Side(Side),
    Begin,
    End,
    Not,
}

/// Commands by their names without the backslash.
const COMMANDS: &[(&str, Command)] = &[
    (
        ", ; : > [ ] quad qquad enspace thinspace negthinspace thickspace medspace space hfill par \
         newline allowbreak noindent nobreak nonumber notag hline null",
        Command::Space,
    ),
    (
        "! displaystyle textstyle scriptstyle scriptscriptstyle limits nolimits boxed fbox mathstrut \
         strut tiny small large Large LARGE huge Huge rm bf it cal sf bold ensuremath underline \
         cancel bcancel mathord mathop mathrel mathbin mathopen mathclose mathpunct mathinner angle \
         measuredangle triangle therefore because protect relax centering $ pounds euro yen smash \
         big Big bigg Bigg middle bigm Bigm",
        Command::Skip,
    ),
    (
        "hspace vspace label tag color textcolor kern mkern hskip mskip rule phantom vphantom hphantom",
        Command::SkipGroup,
    ),
    (
        "text textbf textit textrm textnormal textsc texttt textsf textup textmd textsl mbox hbox emph \
         intertext",
        Command::Text(false),
    ),
    ("mathrm mathsf mathtt unit si", Command::Text(true)),
    (
        "mathbf mathit mathcal mathfrak mathscr mathnormal boldsymbol bm pmb symbf symit",
        Command::Letters,
    ),
    ("operatorname DeclareMathOperator", Command::Operator),
    ("left mleft", Command::Side(Side::Open)),
    ("bigl Bigl biggl Biggl", Command::Side(Side::Open)),
    ("right mright", Command::Side(Side::Close)),
    ("bigr Bigr biggr Biggr", Command::Side(Side::Close)),
    ("begin", Command::Begin),
    ("end", Command::End),
    ("not", Command::Not),
];

/// Commands that map to a single token.
const TOKENS: &[(&str, Token)] = &[
    ("{ lbrace", Token::SetOpen),
    ("} rbrace", Token::SetClose),
    ("( lgroup", Token::RoundOpen),
    (") rgroup", Token::RoundClose),
    ("lbrack", Token::SquareOpen),
    ("rbrack", Token::SquareClose),
    ("| Vert vert", Token::Bar),
    ("lvert lVert", Token::BarOpen),
    ("rvert rVert", Token::BarClose),
    ("langle", Token::AngleOpen),
    ("rangle", Token::AngleClose),
    ("lfloor", Token::FloorOpen),
    ("rfloor", Token::FloorClose),
    ("lceil", Token::CeilOpen),
    ("rceil", Token::CeilClose),
    ("\\ cr", Token::Newline),
    ("& land wedge", Token::And),
    ("lor vee", Token::Or),
    ("_", Token::Underscore),
    ("%", Token::Percent),
    ("colon", Token::Colon),
    ("pm", Token::PlusMinus(true)),
    ("mp", Token::PlusMinus(false)),
    ("cdot times ast bullet cdotp", Token::Times),
    ("div slash", Token::Divide),
    ("frac dfrac tfrac cfrac", Token::Fraction),
    ("nicefrac sfrac flatfrac", Token::Fraction),
    ("sqrt", Token::Root { latex: true }),
    ("binom dbinom tbinom", Token::Binomial),
    ("choose", Token::Choose),
    ("over atop", Token::Over),
    ("bmod mod", Token::Modulo),
    ("pmod pod", Token::ParenthesisedModulo),
    ("circ", Token::Circle),
    ("degree degrees textdegree", Token::Degree),
    ("prime", Token::Prime),
    ("top intercal", Token::Transpose),
    ("forall", Token::Where(true)),
    ("infty infin", Token::Constant(Constant::Infinity)),
    ("pi uppi", Token::Constant(Constant::Pi)),
    ("imath i", Token::Constant(Constant::I)),
    ("e", Token::Constant(Constant::E)),
    (
        "ldots dots cdots dotsc dotsb dotsm vdots ddots",
        Token::Dots,
    ),
    ("emptyset varnothing O", Token::Empty),
    ("cup bigcup", Token::Set(SetOperation::Union)),
    ("cap bigcap", Token::Set(SetOperation::Intersection)),
    ("setminus backslash", Token::Set(SetOperation::Difference)),
    ("smallsetminus", Token::Set(SetOperation::Difference)),
    ("mid", Token::Mid),
    ("eq equiv coloneqq", Token::Relation(Relation::Equal)),
    ("ne neq", Token::Relation(Relation::NotEqual)),
    ("lt", Token::Relation(Relation::Less)),
    ("gt", Token::Relation(Relation::Greater)),
    ("le leq leqslant leqq", Token::Relation(Relation::LessEqual)),
    ("ge geq", Token::Relation(Relation::GreaterEqual)),
    ("geqslant geqq", Token::Relation(Relation::GreaterEqual)),
    ("in", Token::Relation(Relation::In)),
    ("notin", Token::Relation(Relation::NotIn)),
    ("approx thickapprox", Token::Relation(Relation::Approximate)),
    ("approxeq simeq sim", Token::Relation(Relation::Approximate)),
];

/// `ACCENTS` lists LaTeX accent commands, and `RELATIONS` lists relations that are never evaluated.
/// Each entry has the form `command=canonical_name`.
const ACCENTS: &str = "vec=vec overrightarrow=vec bar=bar overline=bar hat=hat widehat=hat tilde=tilde widetilde=tilde \
    dot=dot ddot=ddot check=check mathbb=mathbb Bbb=mathbb mathds=mathbb";
const RELATIONS: &str = "cong=congruent propto=proportional subset=subset subseteq=subset subsetneq=subset \
    supset=superset supseteq=superset supsetneq=superset to=to rightarrow=to longrightarrow=to mapsto=to \
    parallel=parallel perp=perpendicular nmid=notdivides Rightarrow=implies implies=implies Longrightarrow=implies \
    iff=iff Leftrightarrow=iff leftrightarrow=iff";
/// Sums, products, integrals and limits.
const BIG: &str = "sum prod int iint oint lim";

/// Looks up a command by its name without the backslash.
pub(super) fn command(name: &str) -> Option<Command> {
    static KNOWN: LazyLock<HashMap<&str, Command>> = LazyLock::new(commands_by_name);

    if let Some(token) = function(name) {
        return Some(Command::Token(token));
    }
    if let Some(command) = KNOWN.get(name) {
        return Some(command.clone());
    }
    Some(Command::Token(Token::Symbol {
        name: symbol(name)?.to_string(),
        capital: false,
    }))
}

fn commands_by_name() -> HashMap<&'static str, Command> {
    let mut known = HashMap::new();
    for (names, command) in COMMANDS {
        for name in names.split(' ') {
            known.insert(name, command.clone());
        }
    }
    for (names, token) in TOKENS {
        for name in names.split(' ') {
            known.insert(name, Command::Token(token.clone()));
        }
    }

    for (name, accent) in ACCENTS.split(' ').filter_map(|pair| pair.split_once('=')) {
        known.insert(name, Command::Accent(accent));
    }
    for (name, relation) in RELATIONS.split(' ').filter_map(|pair| pair.split_once('=')) {
        known.insert(name, Command::Token(Token::NamedRelation(relation)));
    }
    for name in BIG.split(' ') {
        known.insert(name, Command::Token(Token::Big(name)));
    }
    known
}

/// Returns the token for a single operator or punctuation character.
pub(super) fn sign(c: char) -> Option<Token> {
    Some(match c {
        '+' => Token::Plus,
        '-' => Token::Minus,
        '*' => Token::Times,
        '/' => Token::Divide,
        '^' => Token::Caret,
        '_' => Token::Underscore,
        '%' => Token::Percent,
        '&' => Token::Ampersand,
        ',' => Token::Comma,
        ';' => Token::Semicolon,
        ':' => Token::Colon,
        '(' => Token::RoundOpen,
        ')' => Token::RoundClose,
        '[' => Token::SquareOpen,
        ']' => Token::SquareClose,
        '{' => Token::BraceOpen,
        '}' => Token::BraceClose,
        '=' => Token::Relation(Relation::Equal),
        '<' => Token::Relation(Relation::Less),
        '>' => Token::Relation(Relation::Greater),
        '!' => Token::Bang,
        '|' => Token::Bar,
        '\'' => Token::Prime,
        '√' => Token::Root { latex: false },
        _ => return None,
    })
}

/// Function names, with aliases separated by `|`. `OPERATORS` lists the uninterpreted functions.
const FUNCTIONS: &str = "ln log|lg exp sin cos tan|tg cot|ctg|cotg sec csc|cosec arcsin|asin arccos|acos \
    arctan|atan|arctg sinh cosh tanh gcd lcm min max floor ceil abs";
const OPERATORS: &str = "arcsec arccsc arccot coth sech csch det dim ker deg arg sgn sup inf Re Im Pr rank trace tr \
    arcsinh arccosh arctanh arsinh arcosh artanh erf limsup liminf argmax argmin hom neg lnot";

pub(super) fn function(name: &str) -> Option<Token> {
    use Function::*;
    const KNOWN: [Function; 22] = [
        Ln, Log, Exp, Sin, Cos, Tan, Cot, Sec, Csc, Asin, Acos, Atan, Sinh, Cosh, Tanh, Gcd, Lcm,
        Min, Max, Floor, Ceil, Abs,
    ];
    static BY_NAME: LazyLock<HashMap<&str, Token>> = LazyLock::new(|| {
        let operators = OPERATORS.split(' ');
        let operators = operators.map(|name| (name, Token::Operator(name.to_lowercase())));
        let named = |(names, function): (&'static str, Function)| {
            let names = names.split('|');
            names.map(move |name| (name, Token::Function(function)))
        };
        let functions = FUNCTIONS.split(' ').zip(KNOWN).flat_map(named);
        functions.chain(operators).collect()
    });
    BY_NAME.get(name).cloned()
}

/// The names of symbols, except for π.
const SYMBOLS: &str = "alpha beta gamma delta epsilon zeta eta theta iota kappa lambda mu nu xi \
    omicron rho sigma tau upsilon phi chi psi omega hbar ell partial nabla aleph odot oplus otimes \
    star square diamond clubsuit heartsuit spadesuit mho dagger wp";

/// A table of Unicode math symbols. Each group of equivalent characters is followed by its LaTeX
/// spelling.
const SIGNS: &str = r"
    π𝜋 \pi ∞ \infty ≤⩽≦ \le ≥⩾≧ \ge ≠ \ne ≈≃∼ \approx ≡ \equiv ≅ \cong ＝ = ＜ < ＞ >
    ×·⋅∙•∗✕✖ \times ÷∕⁄／ / −–—‒－﹣‐‑ - ＋ + ± \pm ∓ \mp
    ∪⋃ \cup ∩⋂ \cap ∖⧵ \setminus ∈ \in ∉ \notin ⊂⊆ \subset ⊃⊇ \supset ∅Ø⌀ \emptyset
    °˚º℃℉ \degree ∠△∆▵€£¥₹₽₩₪฿ ~ ∀ \forall →↦ \to ⇒ \implies ⇔ \iff ∧ \land ∨ \lor
    ∣｜ | ‖∥ \| ⟂⊥ \perp ∛ \sqrt[3] ∜ \sqrt[4] ∂ \partial ∇ \nabla ∑ \sum ∏ \prod ∫ \int
    ⌊ \lfloor ⌋ \rfloor ⌈ \lceil ⌉ \rceil ⟨〈 \langle ⟩〉 \rangle
    （ ( ） ) ［【 [ ］】 ] ｛ \{ ｝ \} ，、 , ； ; ：∶ : ％﹪ \% ！ ! …⋯ \dots ′’‘ʹ ' ″ ''
    ℝ \mathbb{R} ℤ \mathbb{Z} ℕ \mathbb{N} ℚ \mathbb{Q} ℂ \mathbb{C} ℓ \ell ℏ \hbar 𝑒ℯ e 𝑖ⅈ i
    α \alpha β \beta γ \gamma Γ \Gamma δ \delta Δ \Delta εϵ \epsilon ζ \zeta η \eta
    θϑ \theta Θ \Theta ι \iota κ \kappa λ \lambda Λ \Lambda μµ \mu ν \nu ξ \xi ρ \rho
    σς \sigma Σ \Sigma τ \tau υ \upsilon φϕ \phi Φ \Phi χ \chi ψ \psi Ψ \Psi ω \omega Ω \Omega
    ½ \frac{1}{2} ⅓ \frac{1}{3} ⅔ \frac{2}{3} ¼ \frac{1}{4} ¾ \frac{3}{4} ⅕ \frac{1}{5}
    ⅖ \frac{2}{5} ⅗ \frac{3}{5} ⅘ \frac{4}{5} ⅙ \frac{1}{6} ⅚ \frac{5}{6} ⅐ \frac{1}{7}
    ⅛ \frac{1}{8} ⅜ \frac{3}{8} ⅝ \frac{5}{8} ⅞ \frac{7}{8} ⅑ \frac{1}{9} ⅒ \frac{1}{10}";

/// Unicode superscripts (true) and subscripts (false), with their plain equivalents.
const SCRIPTS: [(bool, &str, &str); 2] = [
    (true, "⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻⁽⁾ⁿˣᵏᵐⁱ", "0123456789+-()nxkmi"),
    (false, "₀₁₂₃₄₅₆₇₈₉₊₋ₙₖₘᵢⱼₓ", "0123456789+-nkmijx"),
];

/// Returns a symbol's canonical name. For example, `varepsilon` and `Epsilon` both give `epsilon`.
pub(super) fn symbol(name: &str) -> Option<&'static str> {
    match name {
        "hslash" => return Some("hbar"),
        "Box" | "blacksquare" => return Some("square"),
        "bigstar" => return Some("star"),
        "Pi" => return Some("capitalpi"),
        _ => {}
    }
    let lower = name.strip_prefix("var").unwrap_or(name).to_lowercase();
    let known = |lower: &str| SYMBOLS.split(' ').find(|known| *known == lower);
    known(&lower).or_else(|| known(lower.strip_prefix("up")?))
}

/// Returns the LaTeX equivalent of a Unicode character.
pub(super) fn unicode(c: char) -> Option<&'static str> {
    let mut words = SIGNS.split_whitespace();
    while let (Some(signs), Some(latex)) = (words.next(), words.next()) {
        if signs.contains(c) {
            return Some(latex);
        }
    }
    None
}

/// For a Unicode superscript or subscript, returns whether it is a superscript, and its plain
/// character.
pub(super) fn script(c: char) -> Option<(bool, char)> {
    SCRIPTS.iter().find_map(|(raised, scripts, plain)| {
        let mut pairs = scripts.chars().zip(plain.chars());
        let (_, plain) = pairs.find(|(script, _)| *script == c)?;
        Some((*raised, plain))
    })
}
