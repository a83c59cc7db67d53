//! Warp-level shuffles, votes and reductions (PTX manual, "Parallel Synchronization and
//! Communication Instructions").

use crate::access::reduce;
use crate::fault::{Fault, FaultKind, Result};
use crate::ptx::Exchange;
use crate::registers::{LANES, Row, lanes};
use crate::warp::Warp;

impl Warp {
    /// Executes a shuffle, vote or reduction. All participating lanes must have reached the
    /// instruction.
    pub(crate) fn exchange(
        &mut self,
        how: Exchange,
        to: Row,
        from: Row,
        active: u32,
    ) -> Result<()> {
        let votes = |contrary: bool| {
            let votes = self.registers.predicates[usize::from(from)];
            (if contrary { !votes } else { votes }) & active
        };
        let all_get = match how {
            Exchange::All(contrary) => u32::from(votes(contrary) == active),
            Exchange::Any(contrary) => u32::from(votes(contrary) != 0),
            Exchange::Ballot(contrary) => votes(contrary),
            Exchange::Reduce(how) => {
                let values = lanes(active).map(|lane| self.registers.get(from, lane));
                values
                    .reduce(|sum, value| reduce(how, sum, value))
                    .unwrap_or(0)
            }
            _ => return self.shuffle(how, to, from, active),
        };
        if let Exchange::All(_) | Exchange::Any(_) = how {
            let predicate = &mut self.registers.predicates[usize::from(to)];
            *predicate = (*predicate & !active) | (all_get * active);
        } else {
            lanes(active).for_each(|lane| self.registers.set(to, lane, all_get));
        }
        Ok(())
    }

    /// Executes `shfl.sync`, following the formulas in the PTX manual.
    fn shuffle(&mut self, how: Exchange, to: Row, from: Row, active: u32) -> Result<()> {
        let (Exchange::Up(by, clamp, found)
        | Exchange::Down(by, clamp, found)
        | Exchange::Butterfly(by, clamp, found)
        | Exchange::Index(by, clamp, found)) = how
        else {
            return Ok(());
        };
        let values = self.registers.rows[usize::from(from)];
        for lane in lanes(active) {
            let (by, clamp) = (
                self.registers.get(by, lane),
                self.registers.get(clamp, lane),
            );
            let (by, segment, clamp) = (by as i32 & 31, clamp as i32 >> 8 & 31, clamp as i32 & 31);
            let me = lane as i32;
            let last = me & segment | clamp & !segment;
            let source = match how {
                Exchange::Up(..) => me - by,
                Exchange::Down(..) => me + by,
                Exchange::Butterfly(..) => me ^ by,
                _ => me & segment | by & !segment,
            };
            let up = matches!(how, Exchange::Up(..));
            let inside = if up { source >= last } else { source <= last };
            let source = if inside {
                source as usize % LANES
            } else {
                lane
            };
            if active >> source & 1 == 0 {
                let what = format!("a warp shuffle reads from lane {source}, which is inactive");
                return Err(Fault::new(FaultKind::Diverged, what).in_lane(lane));
            }
            self.registers.set(to, lane, values[source]);
            if let Some(found) = found {
                let predicate = &mut self.registers.predicates[usize::from(found)];
                *predicate = *predicate & !(1 << lane) | u32::from(inside) << lane;
            }
        }
        Ok(())
    }
}
