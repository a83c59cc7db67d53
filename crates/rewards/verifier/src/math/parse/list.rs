//! Parses relations, and lists joined by commas, semicolons, `and` or `or`.

use super::{Expr, Function, Inside, ParseError, Parser, Relation, Token, power};

/// The items of a list and the separators between them.
#[derive(Debug, Default)]
pub(super) struct List {
    pub(super) items: Vec<Expr>,
    pub(super) separators: Vec<Token>,
}

impl Parser<'_> {
    /// Parses the whole answer.
    pub(super) fn answer(mut self) -> Result<Expr, ParseError> {
        if self.repairs.units {
            self.drop_bare_unit();
        }
        let list = self.list()?;
        if self.peek(0).is_some() {
            return Err(self.error("unexpected token after the expression"));
        }
        unbracketed_list(list, true).ok_or(ParseError::Empty)
    }

    /// Parses a list of items joined by commas, semicolons, `and` or `or`. Stops at the first token
    /// that can't be part of the list.
    pub(super) fn list(&mut self) -> Result<List, ParseError> {
        let mut list = List::default();
        loop {
            let (mut pending, mut commas) = (None, 0);
            while let Some(separator) = self.separator() {
                commas += usize::from(separator == Token::Comma);
                // In `a, and b`, the separator is `and`, and the comma is ignored.
                if pending.is_none() || separator != Token::Comma {
                    pending = Some(separator);
                }
                if commas > 2 {
                    return Err(self.error("too many commas"));
                }
            }
            if self.ends_list() {
                return Ok(list);
            }
            if let Some(&Token::Where(all)) = self.peek(0) {
                self.skip();
                self.take(&Token::Colon);
                self.take(&Token::Comma);
                self.condition(&mut list, all)?;
                return Ok(list);
            }
            if !list.items.is_empty() {
                match pending {
                    Some(separator) => list.separators.push(separator),
                    None => return Ok(list),
                }
            }
            list.items.push(self.relation()?);
        }
    }

    /// Consumes a list separator, if one is next.
    fn separator(&mut self) -> Option<Token> {
        let separators = [Token::Comma, Token::Semicolon, Token::And, Token::Or];
        separators.into_iter().find(|token| self.take(token))
    }

    fn ends_list(&self) -> bool {
        use Token::*;
        self.peek(0).is_none_or(|token| match token {
            SquareClose => !self.opens_reversed(),
            RoundClose | BraceClose | SetClose | AngleClose => true,
            _ => matches!(token, NoDelimiter | Ampersand | Newline | End(_)),
        })
    }

    /// Returns whether the current `]` opens an interval, as in the French notation `]0, 1[`. A
    /// later bracket must be able to close it.
    fn opens_reversed(&self) -> bool {
        if !matches!(self.inside, Inside::Top | Inside::Argument | Inside::Brace) {
            return false;
        }
        let mut depth = 0;
        for token in self.rest().iter().take(64).skip(1) {
            match token {
                Token::RoundOpen | Token::BraceOpen => depth += 1,
                Token::RoundClose | Token::BraceClose if depth > 0 => depth -= 1,
                Token::SquareOpen | Token::SquareClose if depth == 0 => return true,
                Token::RoundClose => return true,
                _ => {}
            }
        }
        false
    }

    /// Parses the condition after `if`, `where` or `for all`. It is attached to the last item, or
    /// dropped if `all` is true.
    fn condition(&mut self, list: &mut List, all: bool) -> Result<(), ParseError> {
        let condition = unbracketed_list(self.list()?, true);
        if all {
            return Ok(());
        }
        let item = list.items.last_mut();
        let item = item.ok_or_else(|| self.error("a condition needs an expression before it"))?;
        if let Some(condition) = condition {
            *item = Expr::named("if", [std::mem::take(item), condition]);
        }
        Ok(())
    }

    /// Parses an expression or a chain of relations.
    pub(super) fn relation(&mut self) -> Result<Expr, ParseError> {
        let leading = [Relation::Equal, Relation::Approximate].map(Token::Relation);
        if self.repairs.nits && self.peek(0).is_some_and(|token| leading.contains(token)) {
            self.skip();
        }
        let has_divisors = !matches!(self.inside, Inside::Set | Inside::Brace | Inside::Bars);
        let (mut sides, mut operators) = (Vec::new(), Vec::new());
        let mut last = self.side()?;
        loop {
            let name = match self.peek(0) {
                Some(&Token::Relation(operator)) => {
                    self.skip();
                    if self.repairs.nits && operator == Relation::Equal && self.ends_list() {
                        break;
                    }
                    operators.push(operator);
                    sides.push(std::mem::replace(&mut last, self.side()?));
                    continue;
                }
                Some(Token::NamedRelation(name)) => *name,
                Some(Token::Mid | Token::Bar) if has_divisors => "divides",
                _ => break,
            };
            self.skip();
            let right = self.side()?;
            // Reject chains of relations such as `\subset`, which are never evaluated. Such chains
            // are unlikely as answers, and would make the tree deep.
            if matches!(last, Expr::Call(Function::Named, _)) {
                return Err(self.error("these relations can't be chained"));
            }
            last = Expr::named(name, [last, right]);
        }
        if operators.is_empty() {
            return Ok(last);
        }
        sides.push(last);
        Ok(Expr::Relation { sides, operators })
    }

    fn side(&mut self) -> Result<Expr, ParseError> {
        let side = points(self.expr(power::ANY)?);
        let modulus = if self.rest().starts_with(&[Token::RoundOpen, Token::Modulo]) {
            self.pos += 2;
            let modulus = self.within(Inside::Bracket, |p| p.expr(power::ANY))?;
            self.close(&[Token::RoundClose], "a bracket is not closed")?;
            modulus
        } else if !self.take(&Token::ParenthesisedModulo) {
            return Ok(side);
        } else if self.peek(0) == Some(&Token::BraceOpen) {
            self.argument()?
        } else {
            self.expr(power::POWER)?
        };
        Ok(Expr::Call(Function::Mod, vec![side, modulus]))
    }
}

/// Treats adjacent points, such as `(1, 2) (3, 4)`, as a set rather than a multiplication.
fn points(expr: Expr) -> Expr {
    match expr {
        Expr::Product(items) if items.iter().all(|i| matches!(i, Expr::Delimited { .. })) => {
            Expr::Set(items)
        }
        other => other,
    }
}

fn is_relational(expr: &Expr) -> bool {
    matches!(expr, Expr::Relation { .. } | Expr::And(_) | Expr::Or(_))
}

/// Returns the left side of an equation `x = …`.
fn equated(expr: &Expr) -> Option<&Expr> {
    match expr {
        Expr::Relation { sides, operators } if operators.as_slice() == [Relation::Equal] => {
            sides.first()
        }
        _ => None,
    }
}

/// Converts an unbracketed list into a set of answers, or a conjunction or disjunction of
/// relations. With `attach`, `x = 1, 2` assigns both values to `x`. Returns `None` for an empty
/// list.
pub(super) fn unbracketed_list(list: List, attach: bool) -> Option<Expr> {
    let List { items, separators } = list;
    if !separators.contains(&Token::Semicolon) || !separators.contains(&Token::Comma) {
        return join(items, &separators, attach);
    }
    // In `p=5,q=2;p=7,q=2`, commas bind more tightly than semicolons, and each group keeps its
    // order.
    let mut relations = false;
    let together = |mut items: Vec<Expr>| {
        if items.len() < 2 {
            return items.pop();
        }
        if items.iter().all(is_relational) {
            relations = true;
            return Some(Expr::And(items));
        }
        Some(Expr::point(items))
    };
    let groups = split(items, &separators, &Token::Semicolon);
    let joined: Vec<Expr> = groups.into_iter().filter_map(together).collect();
    if relations && joined.len() > 1 && joined.iter().all(is_relational) {
        return Some(Expr::Or(joined));
    }
    let between = vec![Token::Comma; joined.len()];
    join(joined, &between, attach)
}

/// Splits the items into groups at each separator that equals `at`.
fn split(items: Vec<Expr>, separators: &[Token], at: &Token) -> Vec<Vec<Expr>> {
    let mut groups = vec![Vec::new()];
    let before = std::iter::once(None).chain(separators.iter().map(Some));
    for (item, before) in items.into_iter().zip(before) {
        match groups.last_mut() {
            Some(group) if before != Some(at) => group.push(item),
            _ => groups.push(vec![item]),
        }
    }
    groups
}

fn join(items: Vec<Expr>, separators: &[Token], attach: bool) -> Option<Expr> {
    let mut kept: Vec<Expr> = Vec::with_capacity(items.len());
    let mut between = Vec::with_capacity(separators.len());
    // `attached` is true if the last relation has already collected several values, as in `x = 1,
    // 2`.
    let mut attached = false;
    let before = std::iter::once(None).chain(separators.iter().map(Some));
    for (item, before) in items.into_iter().zip(before) {
        if attach
            && !is_relational(&item)
            && let Some(Expr::Relation { sides, operators }) = kept.last_mut()
            && let [Relation::Equal | Relation::In | Relation::NotEqual] = operators.as_slice()
            && let Some(last) = sides.last_mut()
        {
            let mut values = match std::mem::take(last) {
                Expr::Set(values) if attached => values,
                first => vec![first],
            };
            values.push(item);
            share_modulus(&mut values);
            *last = Expr::Set(values);
            attached = true;
            continue;
        }
        attached = false;
        if !kept.is_empty() {
            between.extend(before.cloned());
        }
        kept.push(item);
    }
    if kept.len() < 2 {
        return kept.pop();
    }
    if kept.iter().all(is_relational) {
        return Some(combine_relations(kept, &between));
    }
    share_modulus(&mut kept);
    Some(Expr::Set(kept))
}

/// Applies a trailing modulus to all items, as in `2, 5 \pmod{12}`.
fn share_modulus(items: &mut [Expr]) {
    let Some((Expr::Call(Function::Mod, last), before)) = items.split_last_mut() else {
        return;
    };
    let is_value = |item: &Expr| matches!(item, Expr::Number(_) | Expr::Symbol(_));
    if let [_, modulus] = last.as_slice()
        && before.iter().all(is_value)
    {
        for item in before {
            *item = Expr::Call(Function::Mod, vec![std::mem::take(item), modulus.clone()]);
        }
    }
}

/// Combines relations into a conjunction or a disjunction. `x = 1, x = 2` and `x = 1 and x = 2`
/// both list alternative values.
fn combine_relations(items: Vec<Expr>, separators: &[Token]) -> Expr {
    let first = items.first().and_then(equated);
    if first.is_some() && items.iter().all(|item| equated(item) == first) {
        return Expr::Or(items);
    }
    let choices = separators.iter().filter(|s| **s == Token::Or).count();
    if choices == 0 {
        return Expr::And(items);
    }
    // In `a, b, or c`, the commas also mean "or". The exception is `a, b or c, d`, which is a
    // choice between two pairs.
    let pairs = choices == 1 && separators.len() == 3;
    if !pairs && (choices == separators.len() || separators.last() == Some(&Token::Or)) {
        return Expr::Or(items);
    }
    let groups = split(items, separators, &Token::Or).into_iter();
    let groups = groups.filter_map(|mut group| match group.len() {
        0 | 1 => group.pop(),
        _ => Some(combine_relations(group, &[])),
    });
    let flat = groups.flat_map(|group| match group {
        Expr::Or(items) => items,
        other => vec![other],
    });
    Expr::Or(flat.collect())
}
