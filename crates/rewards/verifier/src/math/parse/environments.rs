//! Parses `\begin{…} … \end{…}` environments: matrices, determinants and cases.

use super::{Expr, List, ParseError, Parser, Token, negated, unbracketed_list};

/// The maximum number of cells in a matrix.
const MAX_CELLS: usize = 400;

impl Parser<'_> {
    /// Parses an environment whose `\begin` has been consumed.
    pub(super) fn environment(&mut self, name: &str) -> Result<Expr, ParseError> {
        let mut rows: Vec<Vec<Expr>> = vec![Vec::new()];
        let end = Token::End(name.to_owned());
        for cells in 1.. {
            self.fuel.spend(2)?;
            // Skip the `\text{if}` before a case's condition.
            if name == "cases" {
                while matches!(self.peek(0), Some(Token::Where(_) | Token::Comma)) {
                    self.skip();
                }
            }
            let cell = unbracketed_list(self.list()?, true);
            if cells > MAX_CELLS {
                return Err(ParseError::TooLarge);
            }
            if let (Some(cell), Some(row)) = (cell, rows.last_mut()) {
                row.push(cell);
            }
            if self.take(&end) {
                break;
            } else if self.take(&Token::Newline) {
                rows.push(Vec::new());
            } else if !self.take(&Token::Ampersand) {
                return Err(self.error("an environment is not closed here"));
            }
        }
        rows.retain(|row| !row.is_empty());
        let width = rows.first().map_or(0, Vec::len);
        if width == 0 {
            return Err(self.error("empty LaTeX environment"));
        }
        let even = rows.iter().all(|row| row.len() == width);
        let mut all = rows.iter().flatten();
        let has_relation = all.any(|cell| matches!(cell, Expr::Relation { .. }));
        match name {
            "cases" | "rcases" => self.cases(rows),
            "array" if width == 1 && has_relation => self.cases(rows),
            "vmatrix" | "Vmatrix" if even && rows.len() == width => Ok(determinant(rows)),
            _ if !even => Err(self.error("a matrix's rows differ in length")),
            "pmatrix" | "bmatrix" | "Bmatrix" | "matrix" | "smallmatrix" | "psmallmatrix"
            | "bsmallmatrix" | "array" | "vmatrix" | "Vmatrix" | "tabular" => {
                Ok(Expr::Matrix(rows))
            }
            _ => Err(self.error("unknown LaTeX environment")),
        }
    }

    /// Converts the rows of a `cases` environment. If each row is one relation, the result is a
    /// system of equations or inequalities. A piecewise definition becomes a function that is never
    /// evaluated.
    fn cases(&self, rows: Vec<Vec<Expr>>) -> Result<Expr, ParseError> {
        if rows.iter().all(|row| row.len() == 1) {
            let items: Vec<Expr> = rows.into_iter().flatten().collect();
            let separators = vec![Token::Comma; items.len().saturating_sub(1)];
            return unbracketed_list(List { items, separators }, false)
                .ok_or_else(|| self.error("empty LaTeX environment"));
        }
        Ok(Expr::named("cases", rows.into_iter().flatten()))
    }
}

/// Expands a determinant of up to three rows along its first row. Larger ones stay uninterpreted.
fn determinant(rows: Vec<Vec<Expr>>) -> Expr {
    let (first, rest) = match rows.as_slice() {
        [row] => return row.first().cloned().unwrap_or_default(),
        [first, rest @ ..] if rest.len() < 3 => (first, rest),
        _ => return Expr::named("det", [Expr::Matrix(rows)]),
    };
    let term = |(column, entry): (usize, &Expr)| {
        let others = |row: &Vec<Expr>| {
            let others = row.iter().enumerate().filter(|(at, _)| *at != column);
            others.map(|(_, entry)| entry.clone()).collect()
        };
        let minor = determinant(rest.iter().map(others).collect());
        let product = Expr::Product(vec![entry.clone(), minor]);
        if column == 1 {
            negated(product)
        } else {
            product
        }
    };
    Expr::Sum(first.iter().enumerate().map(term).collect())
}
