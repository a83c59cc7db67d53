//! What LaTeX's commands mean, and the characters and bare words that mean the same.

use std::{collections::HashMap, sync::LazyLock};

use super::{Constant, Function, Kind, Relation, SetOperation, lexer::Side};

#[derive(Clone, Debug)]
pub(super) enum Command {
    Token(Kind),
    Space,
    /// It says nothing; what follows stays (`\displaystyle`, `\boxed`, `\big`).
    Skip,
    /// It says nothing, and neither does the group after it (`\hspace{1em}`).
    SkipGroup,
    /// Words follow in a group; true for `\mathrm`: or a function or an upright letter.
    Text(bool),
    /// `\mathbf`: letters in another shape.
    Letters,
    /// An accent over a name, or `\mathbb`, which is called so here.
    Accent(&'static str),
    Operator,
    /// `\left`, `\bigl`, `\right`, `\bigr`: the side of the delimiter that follows.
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

/// Commands that are one token.
const TOKENS: &[(&str, Kind)] = &[
    ("{ lbrace", Kind::SetOpen),
    ("} rbrace", Kind::SetClose),
    ("( lgroup", Kind::RoundOpen),
    (") rgroup", Kind::RoundClose),
    ("lbrack", Kind::SquareOpen),
    ("rbrack", Kind::SquareClose),
    ("| Vert vert", Kind::Bar),
    ("lvert lVert", Kind::BarOpen),
    ("rvert rVert", Kind::BarClose),
    ("langle", Kind::AngleOpen),
    ("rangle", Kind::AngleClose),
    ("lfloor", Kind::FloorOpen),
    ("rfloor", Kind::FloorClose),
    ("lceil", Kind::CeilOpen),
    ("rceil", Kind::CeilClose),
    ("\\ cr", Kind::Newline),
    ("& land wedge", Kind::And),
    ("lor vee", Kind::Or),
    ("_", Kind::Underscore),
    ("%", Kind::Percent),
    ("colon", Kind::Colon),
    ("pm", Kind::PlusMinus(true)),
    ("mp", Kind::PlusMinus(false)),
    ("cdot times ast bullet cdotp", Kind::Times),
    ("div slash", Kind::Divide),
    ("frac dfrac tfrac cfrac", Kind::Fraction),
    ("nicefrac sfrac flatfrac", Kind::Fraction),
    ("sqrt", Kind::Root { latex: true }),
    ("binom dbinom tbinom", Kind::Binomial),
    ("choose", Kind::Choose),
    ("over atop", Kind::Over),
    ("bmod mod", Kind::Modulo),
    ("pmod pod", Kind::ParenthesisedModulo),
    ("circ", Kind::Circle),
    ("degree degrees textdegree", Kind::Degree),
    ("prime", Kind::Prime),
    ("top intercal", Kind::Transpose),
    ("forall", Kind::Where(true)),
    ("infty infin", Kind::Constant(Constant::Infinity)),
    ("pi uppi", Kind::Constant(Constant::Pi)),
    ("imath i", Kind::Constant(Constant::I)),
    ("e", Kind::Constant(Constant::E)),
    ("ldots dots cdots dotsc dotsb dotsm vdots ddots", Kind::Dots),
    ("emptyset varnothing O", Kind::Empty),
    ("cup bigcup", Kind::Set(SetOperation::Union)),
    ("cap bigcap", Kind::Set(SetOperation::Intersection)),
    ("setminus backslash", Kind::Set(SetOperation::Difference)),
    ("smallsetminus", Kind::Set(SetOperation::Difference)),
    ("mid", Kind::Mid),
    ("eq equiv coloneqq", Kind::Relation(Relation::Equal)),
    ("ne neq", Kind::Relation(Relation::NotEqual)),
    ("lt", Kind::Relation(Relation::Less)),
    ("gt", Kind::Relation(Relation::Greater)),
    ("le leq leqslant leqq", Kind::Relation(Relation::LessEqual)),
    ("ge geq", Kind::Relation(Relation::GreaterEqual)),
    ("geqslant geqq", Kind::Relation(Relation::GreaterEqual)),
    ("in", Kind::Relation(Relation::In)),
    ("notin", Kind::Relation(Relation::NotIn)),
    ("approx thickapprox", Kind::Relation(Relation::Approximate)),
    ("approxeq simeq sim", Kind::Relation(Relation::Approximate)),
];

/// Accents, and the relations that have only a name: behind each command what it is called here.
const ACCENTS: &str = "vec=vec overrightarrow=vec bar=bar overline=bar hat=hat widehat=hat tilde=tilde widetilde=tilde \
    dot=dot ddot=ddot check=check mathbb=mathbb Bbb=mathbb mathds=mathbb";
const RELATIONS: &str = "cong=congruent propto=proportional subset=subset subseteq=subset subsetneq=subset \
    supset=superset supseteq=superset supsetneq=superset to=to rightarrow=to longrightarrow=to mapsto=to \
    parallel=parallel perp=perpendicular nmid=notdivides Rightarrow=implies implies=implies Longrightarrow=implies \
    iff=iff Leftrightarrow=iff leftrightarrow=iff";
/// Sums, products, integrals and limits.
const BIG: &str = "sum prod int iint oint lim";

/// The meaning of a command by its name without the backslash.
pub(super) fn command(name: &str) -> Option<Command> {
    static KNOWN: LazyLock<HashMap<&str, Command>> = LazyLock::new(|| {
        let named = |(names, command): (&'static str, Command)| {
            names.split(' ').map(move |name| (name, command.clone()))
        };
        let token = |(names, kind)| (names, Command::Token(kind));
        let mut known: HashMap<_, _> = COMMANDS.iter().cloned().flat_map(named).collect();
        known.extend(TOKENS.iter().cloned().map(token).flat_map(named));
        let pairs = |names: &'static str| names.split(' ').filter_map(|pair| pair.split_once('='));
        known.extend(pairs(ACCENTS).map(|(name, accent)| (name, Command::Accent(accent))));
        known.extend(pairs(RELATIONS).map(|(name, own)| token((name, Kind::NamedRelation(own)))));
        known.extend(BIG.split(' ').map(|name| token((name, Kind::Big(name)))));
        known
    });
    let known = || KNOWN.get(name).cloned();
    let symbol = || {
        let (name, capital) = (symbol(name)?.to_string(), false);
        Some(Command::Token(Kind::Symbol { name, capital }))
    };
    let function = function(name).map(Command::Token);
    function.or_else(known).or_else(symbol)
}

/// What one sign that is typed means.
pub(super) fn sign(c: char) -> Option<Kind> {
    Some(match c {
        '+' => Kind::Plus,
        '-' => Kind::Minus,
        '*' => Kind::Times,
        '/' => Kind::Divide,
        '^' => Kind::Caret,
        '_' => Kind::Underscore,
        '%' => Kind::Percent,
        '&' => Kind::Ampersand,
        ',' => Kind::Comma,
        ';' => Kind::Semicolon,
        ':' => Kind::Colon,
        '(' => Kind::RoundOpen,
        ')' => Kind::RoundClose,
        '[' => Kind::SquareOpen,
        ']' => Kind::SquareClose,
        '{' => Kind::BraceOpen,
        '}' => Kind::BraceClose,
        '=' => Kind::Relation(Relation::Equal),
        '<' => Kind::Relation(Relation::Less),
        '>' => Kind::Relation(Relation::Greater),
        '!' => Kind::Bang,
        '|' => Kind::Bar,
        '\'' => Kind::Prime,
        '√' => Kind::Root { latex: false },
        _ => return None,
    })
}

/// Functions by the names that they have in LaTeX and as bare words; and names of others.
const FUNCTIONS: &str = "ln log|lg exp sin cos tan|tg cot|ctg|cotg sec csc|cosec arcsin|asin arccos|acos \
    arctan|atan|arctg sinh cosh tanh gcd lcm min max floor ceil abs";
const OPERATORS: &str = "arcsec arccsc arccot coth sech csch det dim ker deg arg sgn sup inf Re Im Pr rank trace tr \
    arcsinh arccosh arctanh arsinh arcosh artanh erf limsup liminf argmax argmin hom neg lnot";

pub(super) fn function(name: &str) -> Option<Kind> {
    use Function::*;
    const KNOWN: [Function; 22] = [
        Ln, Log, Exp, Sin, Cos, Tan, Cot, Sec, Csc, Asin, Acos, Atan, Sinh, Cosh, Tanh, Gcd, Lcm,
        Min, Max, Floor, Ceil, Abs,
    ];
    static KINDS: LazyLock<HashMap<&str, Kind>> = LazyLock::new(|| {
        let operators = OPERATORS.split(' ');
        let operators = operators.map(|name| (name, Kind::Operator(name.to_lowercase())));
        let named = |(names, function): (&'static str, Function)| {
            let names = names.split('|');
            names.map(move |name| (name, Kind::Function(function)))
        };
        let functions = FUNCTIONS.split(' ').zip(KNOWN).flat_map(named);
        functions.chain(operators).collect()
    });
    KINDS.get(name).cloned()
}

/// Names of symbols, π apart.
const SYMBOLS: &str = "alpha beta gamma delta epsilon zeta eta theta iota kappa lambda mu nu xi \
    omicron rho sigma tau upsilon phi chi psi omega hbar ell partial nabla aleph odot oplus otimes \
    star square diamond clubsuit heartsuit spadesuit mho dagger wp";

/// Characters that are no LaTeX, and behind them the LaTeX that they mean.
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

/// Raised and lowered characters, and their plain forms.
const SCRIPTS: [(bool, &str, &str); 2] = [
    (true, "⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻⁽⁾ⁿˣᵏᵐⁱ", "0123456789+-()nxkmi"),
    (false, "₀₁₂₃₄₅₆₇₈₉₊₋ₙₖₘᵢⱼₓ", "0123456789+-nkmijx"),
];

/// A symbol's name, variants under one: `varepsilon` and `Epsilon` are `epsilon`.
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

/// What a character that is no LaTeX means, as LaTeX that is read in its place.
pub(super) fn unicode(c: char) -> Option<&'static str> {
    let mut words = SIGNS.split_whitespace();
    while let (Some(signs), Some(latex)) = (words.next(), words.next()) {
        if signs.contains(c) {
            return Some(latex);
        }
    }
    None
}

/// Whether a character is raised or lowered, and its plain form.
pub(super) fn script(c: char) -> Option<(bool, char)> {
    SCRIPTS.iter().find_map(|(raised, scripts, plain)| {
        let mut pairs = scripts.chars().zip(plain.chars());
        let (_, plain) = pairs.find(|(script, _)| *script == c)?;
        Some((*raised, plain))
    })
}
