//! A kernel's symbol table, which resolves the names of registers, constants and variables to
//! indices (rows) in the emulated register file.

use std::collections::HashMap;

use super::{Register, Special};
use crate::fault::{Fault, Result};
use crate::registers::{ALL, LANES, Registers, Row};

/// A declared register.
#[derive(Clone, Copy, Debug)]
pub(super) enum Declared {
    Value(Register),
    Predicate(Row),
}

#[derive(Default)]
pub(super) struct Names {
    pub(super) registers: Registers,
    pub(super) specials: Vec<(Special, Row)>,
    declared: HashMap<String, Declared>,
    constants: HashMap<u64, Row>,
    /// The offsets of parameters and shared variables, by name.
    variables: HashMap<String, u64>,
    /// The shared memory declared so far, in bytes.
    pub(super) shared: usize,
    /// The dynamic shared memory variable, which is placed after the static ones.
    dynamic: Option<(String, Row)>,
}

impl Names {
    fn rows(&mut self, count: usize, value: u64) -> Result<Row> {
        let row = Row::try_from(self.registers.rows.len());
        let row = row.map_err(|_| Fault::refused("the kernel has more than 65,536 registers"))?;
        let halves = [value as u32, (value >> 32) as u32];
        self.registers
            .rows
            .extend(halves[..count].iter().map(|half| [*half; LANES]));
        Ok(row)
    }

    /// Declares a register. With a count it declares a range, so `%r<10>` declares `%r0` to `%r9`.
    pub(super) fn declare(&mut self, kind: &str, name: &str, count: Option<u64>) -> Result<()> {
        let names = match count {
            None => vec![name.to_owned()],
            Some(count) => (0..count).map(|number| format!("{name}{number}")).collect(),
        };
        for name in names {
            // A register may already be declared, because each block of inline assembly declares
            // the same names again.
            let known = self.declared.get(&name).copied();
            let declared = match (kind, known) {
                (".pred", Some(Declared::Predicate(_))) => continue,
                (".pred", _) => {
                    self.registers.predicates.push(0);
                    Declared::Predicate((self.registers.predicates.len() - 1) as Row)
                }
                _ => {
                    let wide = size(kind)? == 8;
                    if matches!(known, Some(Declared::Value(known)) if known.wide == wide) {
                        continue;
                    }
                    let row = self.rows(if wide { 2 } else { 1 }, 0)?;
                    Declared::Value(Register { row, wide })
                }
            };
            self.declared.insert(name, declared);
        }
        Ok(())
    }

    /// Declares a variable at the given memory offset.
    pub(super) fn variable(&mut self, name: &str, offset: usize) {
        self.variables.insert(name.to_owned(), offset as u64);
    }

    /// Declares a variable in shared memory. Without `len` it is dynamically sized.
    pub(super) fn shared(&mut self, name: &str, align: usize, len: Option<usize>) -> Result<()> {
        match len {
            Some(len) => {
                let start = self.shared.next_multiple_of(align);
                self.variable(name, start);
                self.shared = start + len;
            }
            None => self.dynamic = Some((name.to_owned(), self.rows(2, 0)?)),
        }
        Ok(())
    }

    /// Places the dynamic shared memory after all static variables.
    pub(super) fn finish(&mut self) {
        if let Some((_, row)) = self.dynamic {
            self.shared = self.shared.next_multiple_of(16);
            self.registers.rows[usize::from(row)] = [self.shared as u32; LANES];
        }
    }

    pub(super) fn constant(&mut self, value: u64) -> Result<Register> {
        let row = match self.constants.get(&value) {
            Some(row) => *row,
            None => self.rows(2, value)?,
        };
        self.constants.insert(value, row);
        Ok(Register { row, wide: true })
    }

    /// Returns a predicate register that is preloaded with the truth value of a constant.
    pub(super) fn constant_predicate(&mut self, constant: Register) -> Row {
        let is_set = self.registers.get(constant.row, 0) != 0;
        let mask = if is_set { ALL } else { 0 };
        self.registers.predicates.push(mask);
        (self.registers.predicates.len() - 1) as Row
    }

    /// Resolves an operand's name. Returns `None` for a label.
    pub(super) fn find(&mut self, word: &str) -> Result<Option<Declared>> {
        if let Some(declared) = self.declared.get(word) {
            return Ok(Some(*declared));
        }
        if let Some((_, row)) = self.dynamic.as_ref().filter(|(name, _)| name == word) {
            return Ok(Some(Declared::Value(Register {
                row: *row,
                wide: true,
            })));
        }
        let value = match self.variables.get(word) {
            Some(offset) => Some(*offset),
            None => number(word),
        };
        if let Some(value) = value {
            return self
                .constant(value)
                .map(|register| Some(Declared::Value(register)));
        }
        if word == "_" {
            self.declare(".b64", word, None)?;
            return self.find(word);
        }
        let Some(special) = special(word) else {
            return if word.starts_with('%') {
                Err(Fault::refused(format!(
                    "the register {word} is not declared, or is a special register that the emulator doesn't support"
                )))
            } else {
                Ok(None)
            };
        };
        let register = Register {
            row: self.rows(2, 0)?,
            wide: false,
        };
        self.specials.push((special, register.row));
        self.declared
            .insert(word.to_owned(), Declared::Value(register));
        Ok(Some(Declared::Value(register)))
    }
}

/// Looks up a special register by name.
fn special(word: &str) -> Option<Special> {
    if let Some((name, axis)) = word.rsplit_once('.') {
        let axis = ["x", "y", "z"].iter().position(|known| *known == axis)?;
        return Some(match name {
            "%tid" => Special::Thread(axis),
            "%ntid" => Special::Threads(axis),
            "%ctaid" => Special::Block(axis),
            "%nctaid" => Special::Blocks(axis),
            _ => return None,
        });
    }
    Some(match word {
        "%laneid" => Special::Lane,
        "%warpid" => Special::Warp,
        "%lanemask_lt" => Special::LanesBelow,
        _ => return None,
    })
}

/// Parses a PTX constant, such as `12`, `-12`, `0x1F`, or `0f3F800000` for 1.0.
pub(super) fn number(word: &str) -> Option<u64> {
    if let Some(word) = word.strip_prefix('-') {
        return number(word).map(u64::wrapping_neg);
    }
    let hex = ["0x", "0X", "0f", "0F"]
        .iter()
        .find_map(|prefix| word.strip_prefix(prefix));
    match hex {
        Some(digits) => u64::from_str_radix(digits.trim_end_matches('U'), 16).ok(),
        None => word.trim_end_matches('U').parse().ok(),
    }
}

/// Returns the size of a fundamental PTX type in bytes.
pub(super) fn size(kind: &str) -> Result<usize> {
    match kind.trim_start_matches('.') {
        "f64" => Err(Fault::refused(
            "f64 is unsupported, because it is slow on GPUs",
        )),
        "b8" | "u8" | "s8" => Ok(1),
        "b16" | "u16" | "s16" => Ok(2),
        "b32" | "u32" | "s32" | "f32" => Ok(4),
        "b64" | "u64" | "s64" => Ok(8),
        _ => Err(Fault::refused(format!("unsupported type `{kind}`"))),
    }
}
