//! The clients' record of their requests, and the comparison of counts with it. Does no I/O.

use std::collections::BTreeMap;

use anyhow::anyhow;

/// A request that its client saw succeed. Hosts are numbered, and times are in Unix seconds.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(super) id: String,
    pub(super) client: usize,
    pub(super) server: usize,
    pub(super) start: f64,
    pub(super) end: f64,
}

/// A period for which MetaFlow reports that a host's data is missing.
#[derive(Debug, Clone, Copy)]
pub(super) struct Gap {
    pub(super) host: usize,
    pub(super) start: f64,
    pub(super) end: f64,
}

/// Why a check failed.
#[derive(Debug)]
pub(super) enum Verdict {
    /// Data is missing, or a query failed. This may change.
    Incomplete(anyhow::Error),
    /// A result is wrong, which must never happen.
    Wrong(anyhow::Error),
}

impl From<anyhow::Error> for Verdict {
    fn from(error: anyhow::Error) -> Self {
        Self::Incomplete(error)
    }
}

impl Request {
    /// Whether the request may be missing: it is in a reported gap of one side, and the other side has a gap
    /// so close that queries may be unable to switch sides in between.
    pub(super) fn is_in(&self, gaps: &[Gap]) -> bool {
        /// In per-minute tables, a switch needs a whole 20-second row between the rows with the gaps.
        const CLOSE_SECONDS: f64 = 60.0;
        let has_gap = |host, distance| {
            let is_near = |gap: &Gap| gap.start - distance <= self.end && self.start <= gap.end + distance;
            gaps.iter().any(|gap| gap.host == host && is_near(gap))
        };
        let sides = [(self.client, self.server), (self.server, self.client)];
        sides.into_iter().any(|(one, other)| has_gap(one, 0.0) && has_gap(other, CLOSE_SECONDS))
    }
}

/// Compares the counts that a query returned with the ledger's, grouped by `key`.
pub(super) fn compare(
    counts: &BTreeMap<String, u64>,
    requests: &[Request],
    gaps: &[Gap],
    key: impl Fn(&Request) -> String,
) -> Result<(), Verdict> {
    /// Groups in an error message.
    const EXAMPLES_MAX: usize = 12;
    let mut bounds: BTreeMap<String, (u64, u64)> = counts.keys().map(|key| (key.clone(), (0, 0))).collect();
    for request in requests {
        let (least, sent) = bounds.entry(key(request)).or_default();
        *least += u64::from(!request.is_in(gaps));
        *sent += 1;
    }
    let (mut above, mut below) = (Vec::new(), Vec::new());
    for (key, (least, sent)) in bounds {
        let count = counts.get(&key).copied().unwrap_or(0);
        let line = format!("{key}: {count} of {sent}, with {} in gaps", sent - least);
        if count > sent {
            above.push(line);
        } else if count < least {
            below.push(line);
        }
    }
    let list =
        |lines: &[String]| format!("{} groups: {:#?}", lines.len(), &lines[..lines.len().min(EXAMPLES_MAX)]);
    if !above.is_empty() {
        return Err(Verdict::Wrong(anyhow!("I12: counted too often in {}", list(&above))));
    }
    if !below.is_empty() {
        return Err(Verdict::Incomplete(anyhow!("I13: lost without a report in {}\n{gaps:?}", list(&below))));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_gaps_on_both_sides_excuse_a_loss_and_nothing_excuses_an_excess() {
        let request = |start| Request { id: String::new(), client: 0, server: 1, start, end: start + 0.1 };
        let gap = |host| Gap { host, start: 15.0, end: 25.0 };
        let check = |count, gaps: &[Gap]| {
            let counts = [(String::new(), count)].into();
            match compare(&counts, &[request(10.0), request(20.0)], gaps, |request| request.id.clone()) {
                Ok(()) => "ok",
                Err(Verdict::Incomplete(_)) => "lost",
                Err(Verdict::Wrong(_)) => "wrong",
            }
        };
        assert_eq!(
            [0, 1, 2, 3].map(|count| check(count, &[gap(0), gap(2)])),
            ["lost", "lost", "ok", "wrong"]
        );
        assert_eq!([0, 1, 2, 3].map(|count| check(count, &[gap(0), gap(1)])), ["lost", "ok", "ok", "wrong"]);
        let later = |start| Gap { host: 1, start, end: start + 5.0 };
        assert_eq!([30.0, 90.0].map(|start| check(1, &[gap(0), later(start)])), ["ok", "lost"]);
    }
}
