//! Parses PTX directives, declarations and statements. Features that Tina's kernels avoid are
//! deliberately unsupported: function calls, f64, textures, and variables in global, constant or
//! local memory. Arrays that spill to local memory are very slow on a GPU.

use std::collections::{BTreeMap, HashMap};

use super::names::{Declared, Names, number, size};
use super::{Address, Instruction, Kernel, Operation, Register, decode};
use crate::fault::{Fault, Result};
use crate::registers::Row;

/// A word, punctuation mark or string literal, with its line number.
#[derive(Clone, Copy)]
struct Token<'a> {
    text: &'a str,
    line: u32,
}

/// An operand of an instruction.
#[derive(Debug)]
pub(super) enum Operand {
    Value(Register),
    /// A predicate operand such as `%p1`. The flag is true if it is negated, as in `!%p1`.
    Predicate(Row, bool),
    /// A pair of destinations, a value register and a predicate, written as `%r1|%p1`.
    Both(Register, Row),
    Vector(Vec<Register>),
    Address(Address),
    Label(String),
}

fn tokens(text: &str) -> Result<Vec<Token<'_>>> {
    let mut found = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let number = index as u32 + 1;
        let mut rest = line.split("//").next().unwrap_or_default().trim_start();
        while let Some(first) = rest.chars().next() {
            let word = |letter: char| letter.is_ascii_alphanumeric() || "_$%.".contains(letter);
            let len = match first {
                '"' => rest[1..].find('"').map_or(rest.len(), |end| end + 2),
                _ if word(first) => {
                    let mut end = 0;
                    loop {
                        end += rest[end..].find(|l| !word(l)).unwrap_or(rest.len() - end);
                        // A double colon continues a word, as in `.shared::cta`. A single colon
                        // ends it, as in `label:`.
                        if !rest[end..].starts_with("::") {
                            break end;
                        }
                        end += 2;
                    }
                }
                _ if rest.starts_with("/*") => {
                    return Err(Fault::refused(format!(
                        "line {number}: block comments are unsupported"
                    )));
                }
                _ => first.len_utf8(),
            };
            found.push(Token {
                text: &rest[..len],
                line: number,
            });
            rest = rest[len..].trim_start();
        }
    }
    Ok(found)
}

struct Parser<'a> {
    tokens: Vec<Token<'a>>,
    at: usize,
    /// Module-wide variables in shared memory: name, alignment, length.
    shared: Vec<(&'a str, usize, Option<usize>)>,
}

/// Parses all kernels of a PTX module.
pub(super) fn module(text: &str) -> Result<BTreeMap<String, Kernel>> {
    let mut parser = Parser {
        tokens: tokens(text)?,
        at: 0,
        shared: Vec::new(),
    };
    let mut kernels = BTreeMap::new();
    while parser.at < parser.tokens.len() {
        match parser.next().text {
            ".shared" => {
                let variable = parser.variable()?;
                parser.shared.push(variable);
            }
            ".entry" => {
                let name = parser.next().text;
                let kernel = parser.kernel(name).map_err(|fault| {
                    let line = parser.tokens[parser.at.min(parser.tokens.len() - 1)].line;
                    fault.at(|_| format!("`{name}`, before or in line {line}"))
                })?;
                kernels.insert(name.to_owned(), kernel);
            }
            ".func" => {
                return Err(Fault::refused(
                    "functions are unsupported: have the compiler inline them",
                ));
            }
            // Compilers emit unused constants, so these declarations are skipped. A kernel that
            // does load one fails to decode.
            ".global" | ".const" => while !matches!(parser.next().text, ";" | "") {},
            _ => {}
        }
    }
    Ok(kernels)
}

impl<'a> Parser<'a> {
    /// Consumes the next token. At the end of the input it returns an empty token.
    fn next(&mut self) -> Token<'a> {
        let token = self.tokens.get(self.at).copied();
        self.at += 1;
        token.unwrap_or(Token { text: "", line: 0 })
    }

    fn peek(&self) -> &'a str {
        self.tokens.get(self.at).map_or("", |token| token.text)
    }

    fn take(&mut self, text: &str) -> bool {
        let here = self.peek() == text;
        self.at += usize::from(here);
        here
    }

    fn expect(&mut self, text: &str) -> Result<()> {
        let found = self.next();
        if found.text == text {
            return Ok(());
        }
        let Token { text: found, line } = found;
        Err(Fault::refused(format!(
            "line {line}: expected `{text}`, found `{found}`"
        )))
    }

    fn number(&mut self) -> Result<usize> {
        let Token { text, line } = self.next();
        let value = number(text).map(|value| value as usize);
        value.ok_or_else(|| {
            Fault::refused(format!("line {line}: expected a number, found `{text}`"))
        })
    }

    /// Parses a declaration such as `.align 4 .b8 name[16]`, and returns the name, alignment and
    /// length.
    fn variable(&mut self) -> Result<(&'a str, usize, Option<usize>)> {
        let (mut align, mut each) = (1, 1);
        let name = loop {
            match self.next().text {
                ".align" => align = self.number()?.max(align),
                // Skip the attributes of a pointer's target.
                ".ptr" => {
                    while self.peek().starts_with('.') && !self.take(".align") {
                        self.next();
                    }
                    if self.peek().parse::<u32>().is_ok() {
                        self.next();
                    }
                }
                kind if kind.starts_with('.') => each = size(kind)?,
                name => break name,
            }
        };
        let mut len = Some(each);
        while self.take("[") {
            len = if self.peek() == "]" {
                None
            } else {
                Some(each * self.number()?)
            };
            self.expect("]")?;
        }
        Ok((name, align.max(each), len))
    }

    fn kernel(&mut self, name: &str) -> Result<Kernel> {
        let mut kernel = Kernel {
            name: name.to_owned(),
            threads: 1024,
            ..Kernel::default()
        };
        let mut names = Names::default();
        self.expect("(")?;
        while !self.take(")") {
            self.expect(".param")?;
            let (name, align, len) = self.variable()?;
            let offset = kernel.parameter_bytes().next_multiple_of(align);
            kernel.parameters.push((offset, len.unwrap_or(0)));
            names.variable(name, offset);
            self.take(",");
        }
        while !self.take("{") {
            if matches!(self.next().text, ".maxntid" | ".reqntid") {
                kernel.threads = self.number()?;
                while self.take(",") {
                    kernel.threads *= self.number()?;
                }
            }
        }
        for &(name, align, len) in &self.shared {
            names.shared(name, align, len)?;
        }
        self.body(&mut kernel, &mut names)?;
        names.finish();
        (kernel.registers, kernel.specials) = (names.registers, names.specials);
        kernel.shared = names.shared;
        Ok(kernel)
    }

    fn body(&mut self, kernel: &mut Kernel, names: &mut Names) -> Result<()> {
        let (mut labels, mut branches, mut depth) = (HashMap::new(), Vec::new(), 1);
        while depth > 0 {
            match self.peek() {
                "" => return Err(Fault::refused("the PTX ends inside a kernel")),
                "{" => depth += 1,
                "}" => depth -= 1,
                ";" => {}
                ".reg" => self.registers(names)?,
                ".shared" => {
                    self.next();
                    let (name, align, len) = self.variable()?;
                    names.shared(name, align, len)?;
                }
                ".pragma" => self.at += 1,
                word if word.starts_with('.') => {
                    return Err(Fault::refused(format!(
                        "unsupported directive `{word}` in a kernel"
                    )));
                }
                word if self
                    .tokens
                    .get(self.at + 1)
                    .is_some_and(|token| token.text == ":") =>
                {
                    labels.insert(word.to_owned(), kernel.code.len());
                    self.next();
                }
                _ => {
                    let (instruction, target) = self.instruction(names)?;
                    if let Some(target) = target {
                        branches.push((kernel.code.len(), target));
                    }
                    kernel.code.push(instruction);
                }
            }
            self.next();
        }
        for (index, label) in branches {
            let missing = || Fault::refused(format!("branch to the undefined label `{label}`"));
            let target = *labels.get(&label).ok_or_else(missing)?;
            kernel.code[index].operation = Operation::Branch(target);
        }
        Ok(())
    }

    /// Parses a declaration such as `.reg .b32 %r<10>, other`, up to its semicolon.
    fn registers(&mut self, names: &mut Names) -> Result<()> {
        self.next();
        let kind = self.next().text;
        loop {
            let name = self.next().text;
            let mut count = None;
            if self.take("<") {
                count = Some(self.number()? as u64);
                self.expect(">")?;
            }
            names.declare(kind, name, count)?;
            if !self.take(",") {
                return Ok(());
            }
        }
    }

    /// Parses one instruction up to its semicolon. For a branch it also returns the target label.
    fn instruction(&mut self, names: &mut Names) -> Result<(Instruction, Option<String>)> {
        let start = self.at;
        let end = start
            + self.tokens[start..]
                .iter()
                .take_while(|token| token.text != ";")
                .count();
        let text: Vec<_> = self.tokens[start..end]
            .iter()
            .map(|token| token.text)
            .collect();
        let (text, line) = (text.join(" "), self.tokens[start].line);
        let located = |fault: Fault| fault.at(|_| format!("line {line}: {text}"));
        let mut guard = None;
        if self.take("@") {
            match self.operand(names).map_err(located)? {
                Operand::Predicate(row, negated) => guard = Some((row, negated)),
                _ => {
                    return Err(located(Fault::refused(
                        "an instruction's guard (`@p`) must be a predicate register",
                    )));
                }
            }
        }
        let opcode = self.next().text;
        let mut operands = Vec::new();
        while self.at < end {
            let mut operand = self.operand(names).map_err(located)?;
            if opcode.ends_with(".pred")
                && let Operand::Value(constant) = &operand
            {
                operand = Operand::Predicate(names.constant_predicate(*constant), false);
            }
            operands.push(operand);
            self.take(",");
        }
        let mut target = None;
        if opcode.starts_with("bra")
            && let [Operand::Label(label)] = &operands[..]
        {
            target = Some(label.clone());
        }
        let (operation, weight) = decode::decode(opcode, &operands).map_err(located)?;
        Ok((
            Instruction {
                guard,
                operation,
                weight,
                line,
                text,
            },
            target,
        ))
    }

    fn word(&mut self, names: &mut Names) -> Result<Operand> {
        let sign = self.take("-");
        let mut word = self.next().text.to_owned();
        if sign {
            word.insert(0, '-');
        }
        Ok(match names.find(&word)? {
            None => Operand::Label(word),
            Some(Declared::Predicate(row)) => Operand::Predicate(row, false),
            Some(Declared::Value(register)) => Operand::Value(register),
        })
    }

    fn operand(&mut self, names: &mut Names) -> Result<Operand> {
        if self.take("{") {
            let mut registers = Vec::new();
            while !self.take("}") {
                match self.word(names)? {
                    Operand::Value(register) => registers.push(register),
                    other => {
                        return Err(Fault::refused(format!(
                            "unexpected operand {other:?} in a vector operand"
                        )));
                    }
                }
                self.take(",");
            }
            return Ok(Operand::Vector(registers));
        }
        if self.take("[") {
            let Operand::Value(base) = self.word(names)? else {
                return Err(Fault::refused(
                    "an address must be a register or a variable",
                ));
            };
            let mut offset = 0;
            if self.take("+") {
                let sign = if self.take("-") { -1 } else { 1 };
                offset = sign * self.number()? as i64;
            }
            self.expect("]")?;
            return Ok(Operand::Address(Address { base, offset }));
        }
        let negated = self.take("!");
        let operand = self.word(names)?;
        if self.take("|") {
            return match (operand, self.word(names)?) {
                (Operand::Value(value), Operand::Predicate(row, _)) => {
                    Ok(Operand::Both(value, row))
                }
                _ => Err(Fault::refused(
                    "an operand of the form `a|b` needs a value register followed by a predicate register",
                )),
            };
        }
        Ok(match operand {
            Operand::Predicate(row, _) => Operand::Predicate(row, negated),
            other => other,
        })
    }
}
