//! Tests each equivalence rule on pairs of answers, and the limits on work.

mod properties;

use std::assert_matches;

use super::{
    super::{
        expr::Function,
        parse::{ParseError, Repairs, Syntax, parse},
    },
    *,
};

const DEFAULT: Comparison = Comparison {
    float_rounding: 6,
    set_relation: false,
};

/// Each line has a reference answer, `~` (equivalent) or `!~` (not equivalent), and an answer.
const PAIRS: &str = r"
# Numbers are exact.
\frac12 ~ \frac{2}{4}
6 ~ \binom{4}{2}
7 ~ \sqrt{49}
3 ~ \log_2 8
42 !~ 43
\frac{1}{2^{99}} !~ \frac{1}{2^{98}}
\frac{1}{2004!} !~ \frac{1}{2006!}
\frac{1}{2006!} ~ \frac{1}{2004! \cdot 2005 \cdot 2006}
1-\frac{1}{e} !~ 1+\frac{1}{e}
\pi !~ \pi+10^{-9}
1 !~ 1+e^{-20}
2^{100000} !~ 2^{100001}
4^{50000} ~ 2^{100000}
\binom{2037171}{2019} !~ 0.541
\frac{12}{0} ~ \frac{12}{0}
\frac{12}{0} !~ \frac{1}{0}
0 !~ \frac{0}{0}
# Decimals round, and keep their first digits.
\frac13 ~ 0.333333
\frac13 !~ 0.33333
8\pi ~ 25.132741228718
7\pi !~ 21.98
-\sqrt3 ~ -1.732050807569
0.0000001 !~ 0.0000002
0.0000001 ~ 10^{-7}
1.5 ~ 1.5000004
1.5 !~ 1.500001
0 !~ 0.0000001
0.7773 !~ 0.8
200 ~ 2.0 \times 10^2
2.5x ~ \frac{5x}{2}
# Percents are both.
9\% ~ 9
9 ~ 9\%
9\% ~ 0.09
-50\% ~ -\frac12
-50\% !~ 50
9.5\% ~ 0.095
9.5\% ~ 9.5
17.5\% !~ 18.5\%
\frac{28}{100} !~ 28
# Roots in any form.
\sqrt{117} ~ 3\sqrt{13}
\sqrt5 ~ \frac{5}{\sqrt5}
\sqrt5 ~ 5^{1/2}
\frac{1}{\sqrt3+\sqrt2} ~ \sqrt3-\sqrt2
\frac{10\sqrt{10.5}}{27} ~ \frac{5\sqrt{42}}{27}
\sqrt{3+2\sqrt2} ~ 1+\sqrt2
\sqrt{26} !~ \sqrt{27}
6\sqrt2 !~ 6\sqrt[3]{2}
\sqrt{-1} ~ i
\sqrt{-12} ~ 2i\sqrt3
-2 ~ \sqrt[3]{-8}
\sqrt[3]{54} ~ 3\sqrt[3]{2}
\sqrt{10}+\sqrt{11} !~ \sqrt5+\sqrt{18}
# Complex numbers.
(1+i)(1-i) ~ 2
e^{i\pi} ~ -1
\frac1i ~ -i
1+2i !~ 1-2i
|3+4i| ~ 5
1+\sqrt3 i !~ -1-\sqrt3 i
# Expressions are functions.
(x+y)^2 ~ x^2+2yx+y^2
\frac{x^2-1}{x+1} ~ x-1
\frac{x+2}{7} ~ \frac x7+\frac27
2x !~ 2y
x+1 !~ x
(x+5)y !~ 5y
\frac{\sqrt2}{4}x ~ \frac{x}{2\sqrt2}
\sin^2 x+\cos^2 x ~ 1
\tan^2 y+1 ~ \sec^2 y
\frac14\sqrt2\cos(x-\frac\pi4) ~ \frac{\sqrt2\sin(x+\frac\pi4)}{4}
\sin x !~ \cos x
2\cos 2x !~ \cos 2x
2^{x+1} ~ 2 \cdot 2^x
4^x ~ 2^{2x}
\sqrt{\frac1x} ~ \frac{1}{\sqrt x}
\sqrt{xy} ~ \sqrt x\sqrt y
\sqrt{x^2} !~ x
\sqrt{x^2} ~ |x|
|x| !~ x
\ln 8 ~ 3\ln 2
\ln\frac xy ~ \ln x-\ln y
\sin\frac\pi3 ~ \frac{\sqrt3}{2}
\cos\frac{2\pi}{5} ~ \frac{\sqrt5-1}{4}
4\arctan 1 ~ \pi
\arcsin 1 ~ \frac\pi2
\arccos\frac12 ~ \frac\pi3
\frac{\sqrt[3]{x}^2}{3} ~ \frac{x^{2/3}}{3}
x! ~ x(x-1)!
\lfloor\sqrt2\rfloor ~ 1
\lfloor-\sqrt2\rfloor ~ -2
\lceil\pi\rceil ~ 4
f(x+1) ~ f(1+x)
f(x) !~ f(y)
f(x) !~ g(x)
# Words.
\text{east} !~ \text{west}
\text{one} !~ 1
# Sets take any order, points do not.
\{1,3\} ~ \{3,1\}
\{1,3\} ~ \{3,1,1\}
\{2\} ~ 2
2 ~ \{2\}
\{1,3\} !~ 1
256 !~ \{256,257\}
\{3,1\} ~ (3,1)
\{1,3\} ~ (3,1)
(3,1) !~ \{1,3\}
(1,2) !~ [1,2]
(2,1) ~ [2,1]
(1,2,3) ~ [1,2,3]
(1,2,3) !~ (1,3,2)
(1,\frac92) ~ (1,4.5)
\{\frac13,\sqrt2\} ~ \{\sqrt2,0.333333\}
\{(1,2),(4,3)\} ~ \{(4,3),(1,2)\}
\langle 1,2\rangle ~ (1,2)
# Plus or minus is two answers.
\pm3 ~ \{3,-3\}
\pm2021 !~ 2021
\{1\pm\sqrt5,-2\} ~ \{-2,1-\sqrt5,1+\sqrt5\}
\frac{-1\pm\sqrt{13}}{4} ~ \{\frac{-1+\sqrt{13}}{4},\frac{-1-\sqrt{13}}{4}\}
x=\pm3 ~ x=-3,x=3
x=\pm3 ~ \pm3
# Intervals are what they hold.
(-\infty,5) !~ (-\infty,5]
(1,\infty) ~ (1,+\infty)
(-\infty,0)\cup(0,\infty) ~ \mathbb{R}\setminus\{0\}
\mathbb{R} ~ (-\infty,\infty)
[1,2]\cup[2,3] ~ [1,3]
(1,2)\cup(2,3) ~ (1,3)\setminus\{2\}
\{-1\}\cup[0,\sqrt7) ~ [0,\sqrt7)\cup\{-1\}
\{-1\}\cup[0,7) !~ \{-1\}\cup[0,7]
(\frac35,\frac83] ~ (0.6,2.666667]
(-\infty,\sqrt2)\cup(3,\infty) ~ (3,\infty)\cup(-\infty,\frac{2}{\sqrt2})
# Inequalities take an interval, not the other way round.
x\ge5 ~ 5\le x
x<1 ~ -x>-1
x>1 ~ 2x>2
x<1 !~ x>-1
x<1 !~ x>1
x<1 !~ x\le1
x<1 !~ y<1
1<x<3 ~ 3>x>1
1<x<3 ~ x>1\text{ and }x<3
1<x<3 ~ (1,3)
(1,3) !~ 1<x<3
0<f(x)<1 ~ (0,1)
1\le|z|\le\frac32 ~ z\in[-\frac32,-1]\cup[1,\frac32]
-2\le x\le7 ~ x\in[-2,7]
x\in[-2,7] !~ -2\le x\le7
[-2,7] ~ x\in[-2,7]
x\ne0 ~ (-\infty,0)\cup(0,\infty)
\{x\mid x>1\} ~ (1,\infty)
# Equations.
11 ~ x=11
x=11 ~ 11
x=1 !~ y=1
5 ~ 5=x
7=11x+y !~ 11x+y
2x+y=1 !~ 1
2x+y=4 ~ 4x+2y-8=0
2x+4y-3=0 ~ y=-\frac12x+\frac34
2x+y=4 !~ 2x+y=5
y=\frac2x ~ xy=2
x=11 ~ x=5+5+1=7=11
3 ~ 0+3=3
\frac{14}{15} ~ \frac{14}{15}\approx0.933
(p,q)=(3,2) ~ (3,2)
(x,y)=(2,1) ~ y=1,x=2
x=2,y=1 ~ (2,1)
x=2,y=1 !~ (1,2)
x=1\text{ or }x=2 ~ \{2,1\}
d=(0,1) ~ d=(0,1)
d=(0,1) !~ d=(0,1.5)
n=2,3,4 !~ n=1,2,3
m=2^{n-2}+1 ~ 2m=\frac{2^n}{2}+2
a=1,b=2 !~ a=2,b=1
a=1,b=2 ~ b=2,a=1
# Matrices entry by entry.
\begin{pmatrix}1&\frac12\\3&4\end{pmatrix} ~ \begin{pmatrix}1.0&0.5\\3&4\end{pmatrix}
\begin{pmatrix}1\\2\end{pmatrix} !~ \begin{pmatrix}1&2\end{pmatrix}
\begin{pmatrix}1\\2\end{pmatrix} !~ (1,2)
\begin{pmatrix}6&8\end{pmatrix} ~ \begin{pmatrix}1&2\end{pmatrix}+\begin{pmatrix}5&6\end{pmatrix}
\begin{pmatrix}7&10\\15&22\end{pmatrix} ~ \begin{pmatrix}1&2\\3&4\end{pmatrix}^2
\frac12\begin{pmatrix}2\\4\end{pmatrix} ~ \begin{pmatrix}1\\2\end{pmatrix}
# Towers cost nothing.
9^{9^{9^9}} !~ 9^{9^{9^8}}
2003^{2002^{2001}} !~ 1
";

fn parsed(text: &str) -> std::result::Result<Expr, ParseError> {
    let repairs = Repairs {
        units: true,
        malformed_operators: true,
        nits: true,
        equations: false,
    };
    parse(text, Syntax::Latex, repairs, &mut Fuel::new(100_000))
}

fn read(text: &str) -> Expr {
    parsed(text).unwrap_or_else(|parse_error| panic!("{text}: {parse_error}"))
}

fn compare(reference: &str, answer: &str, fuel: u64) -> Result<bool> {
    equal(
        &read(reference),
        &read(answer),
        DEFAULT,
        &mut Fuel::new(fuel),
    )
}

fn same(reference: &str, answer: &str) -> bool {
    compare(reference, answer, 1_000_000).unwrap()
}

#[test]
fn pairs_are_told_apart() {
    let cases = PAIRS
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let wrong: Vec<&str> = cases
        .filter(|line| match line.split_once(" !~ ") {
            Some((reference, answer)) => same(reference, answer),
            None => line
                .split_once(" ~ ")
                .is_none_or(|(reference, answer)| !same(reference, answer)),
        })
        .collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_comparison_says_how_strict_it_is() {
    let compare = |reference, answer, comparison| {
        equal(
            &read(reference),
            &read(answer),
            comparison,
            &mut Fuel::new(100_000),
        )
        .unwrap()
    };
    let four = Comparison {
        float_rounding: 4,
        ..DEFAULT
    };
    assert!(compare("\\frac13", "0.3333", four) && !compare("\\frac13", "0.3333", DEFAULT));
    let sets = Comparison {
        set_relation: true,
        ..DEFAULT
    };
    assert!(compare("(1,\\infty)", "x>1", sets) && !compare("(1,\\infty)", "x>1", DEFAULT));
}

#[test]
fn what_is_too_large_costs_little() {
    let tower = "9^{9^{9^9}}";
    assert_eq!(compare(tower, "7", 10_000), Ok(false));
    assert_eq!(compare("\\sqrt7", tower, 10_000), Ok(false));
    // This value equals 1 to more digits than are compared.
    let tiny = "2^{2^{-1000000000}}";
    assert!(compare(tiny, "1", 100_000).is_ok());
    assert_eq!(compare(tiny, "\\sin x", 100_000), Ok(false));
    assert_eq!(compare(&format!("x^{{{tiny}}}"), "x^3", 100_000), Ok(false));
    for large in ["\\lfloor\\sqrt2^{3000000}\\rfloor", "\\sin 10^{5000}"] {
        let compared = compare(large, "0", 100_000);
        assert_eq!(compared, Err(CompareError::TooLarge), "{large}");
    }
    assert_matches!(compare("(x+1)^7", "x", 5), Err(CompareError::OutOfFuel(_)));
}

#[test]
fn trees_deeper_than_the_parser_makes_them_fit_a_small_stack() {
    let nested = |name: &str| {
        let variable = Expr::Symbol(name.to_owned());
        (0..58).fold(variable.clone(), |inner, _| {
            Expr::Sum(vec![
                variable.clone(),
                Expr::Call(Function::Sin, vec![inner]),
            ])
        })
    };
    let (one, other) = (nested("x"), nested("y"));
    let compared = std::thread::Builder::new()
        .stack_size(2 << 20)
        .spawn(move || equal(&one, &other, DEFAULT, &mut Fuel::new(10_000_000)))
        .unwrap()
        .join()
        .unwrap();
    assert_eq!(compared, Ok(false));
}
