//! The terms of all entries, run-length encoded: the term changes only with an election.

/// Entries from `first` on have this term, up to the next run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TermRun {
    /// Index of the run's first entry.
    pub first: u64,
    /// The term of all entries in the run.
    pub term: u64,
}

/// Finds the runs of equal terms among the entries `first..=last`. Returns `None` when `term` knows no term for an
/// entry. `term` is called about log2(entries) times for each run.
pub fn term_runs(first: u64, last: u64, term: impl Fn(u64) -> Option<u64>) -> Option<Vec<TermRun>> {
    let mut runs = Vec::new();
    let mut run_start = first;
    while run_start <= last {
        let run_term = term(run_start)?;
        runs.push(TermRun {
            first: run_start,
            term: run_term,
        });
        // Find the end of the run by binary search.
        let mut last_in_run = run_start;
        let mut first_after_run = last + 1;
        while first_after_run - last_in_run > 1 {
            let middle = last_in_run + (first_after_run - last_in_run) / 2;
            if term(middle)? == run_term {
                last_in_run = middle;
            } else {
                first_after_run = middle;
            }
        }
        run_start = first_after_run;
    }
    Some(runs)
}

/// The terms of the entries from a first index on.
#[derive(Debug, Default)]
pub(crate) struct Terms {
    runs: Vec<TermRun>,
}

impl Terms {
    pub(crate) fn new(runs: Vec<TermRun>) -> Self {
        let mut terms = Self::default();
        for run in runs {
            terms.push(run.first, run.term);
        }
        terms
    }

    /// Returns the term of the entry `index`. The last run has no end, so the caller must check that the entry exists.
    pub(crate) fn get(&self, index: u64) -> Option<u64> {
        let started_runs = self.runs.partition_point(|run| run.first <= index);
        Some(self.runs.get(started_runs.checked_sub(1)?)?.term)
    }

    pub(crate) fn push(&mut self, index: u64, term: u64) {
        if self.runs.last().is_none_or(|run| run.term != term) {
            self.runs.push(TermRun { first: index, term });
        }
    }

    /// Forgets runs that end before `index`.
    pub(crate) fn compact(&mut self, index: u64) {
        let started_runs = self.runs.partition_point(|run| run.first <= index);
        self.runs.drain(..started_runs.saturating_sub(1));
    }

    /// Forgets the entries from `index` on.
    pub(crate) fn truncate(&mut self, index: u64) {
        let kept = self.runs.partition_point(|run| run.first < index);
        self.runs.truncate(kept);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn term_runs_are_found_by_bisection() {
        // The terms of the entries 5 to 14, which form four runs.
        let terms = [1, 1, 1, 1, 3, 3, 4, 9, 9, 9];
        let lookups = std::cell::Cell::new(0);
        let runs = term_runs(5, 14, |index| {
            lookups.set(lookups.get() + 1);
            terms.get(index as usize - 5).copied()
        })
        .unwrap();
        let found = Terms::new(runs.clone());
        for (i, term) in terms.iter().enumerate() {
            assert_eq!(found.get(5 + i as u64), Some(*term));
        }
        assert_eq!(found.get(4), None);
        assert_eq!(runs.len(), 4);
        // Entry 15 has no term.
        assert_eq!(
            term_runs(5, 15, |i| terms.get(i as usize - 5).copied()),
            None
        );
        assert_eq!(term_runs(1, 0, |_| None), Some(vec![]));
        // A linear scan of 2^40 entries would never finish. The term rises at 2^39 and at 2^40.
        let long = term_runs(1, 1 << 40, |i| Some(1 + i / (1 << 39))).unwrap();
        assert_eq!(long.len(), 3);
    }

    #[test]
    fn truncation_drops_terms_of_the_tail() {
        let mut terms = Terms::default();
        for (index, term) in [(1, 1), (2, 1), (3, 2), (4, 2)] {
            terms.push(index, term);
        }
        // Replace entry 4 with one of term 5.
        terms.truncate(4);
        assert_eq!(terms.get(3), Some(2));
        terms.push(4, 5);
        assert_eq!((terms.get(3), terms.get(4)), (Some(2), Some(5)));
        // Replace everything from entry 2 on. The newest term is assumed for all later indices, such as 9.
        terms.truncate(2);
        terms.push(2, 5);
        assert_eq!((terms.get(1), terms.get(9)), (Some(1), Some(5)));
        // Compaction drops only the runs that end before the given index.
        terms.push(3, 6);
        terms.compact(2);
        assert_eq!(
            (terms.get(1), terms.get(2), terms.get(3)),
            (None, Some(5), Some(6))
        );
        terms.compact(7);
        assert_eq!((terms.get(2), terms.get(7)), (None, Some(6)));
    }
}
