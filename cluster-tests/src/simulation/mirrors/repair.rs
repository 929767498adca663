//! The statements of a repair, in the order of `store::repair`. Writes and faults come between its halves.

use metaflow_actors::store::regions::Topology;

use super::{
    Mirrors, Mutation, URLS,
    server::{Extent, Gap},
};

/// A repair that has read its gaps.
#[derive(Debug)]
pub(super) struct Repair {
    target: usize,
    /// Each with the server that holds it.
    gaps: Vec<(usize, Gap)>,
}

impl Mirrors {
    /// Has a node finish its repair, or begin one.
    pub(super) fn repair(&mut self, node: usize) {
        let topology = self.nodes[node].topology.clone();
        match self.nodes[node].repair.take() {
            Some(repair) => self.finish_repair(&topology, repair),
            None => {
                let first = self.random.index(2);
                let target = [first, 1 - first].into_iter().find(|at| topology.can_repair(URLS[*at]));
                self.nodes[node].repair = target.map(|target| self.begin_repair(&topology, target));
            }
        }
    }

    fn begin_repair(&mut self, topology: &Topology, target: usize) -> Repair {
        self.step("repair begins", target);
        let (url, other) = (URLS[target], 1 - target);
        let is_other_up = self.servers[other].started.is_some();
        if is_other_up && self.mutation != Some(Mutation::NoRepeatedDeletions) {
            for row in &self.servers[0].disk.deletions | &self.servers[1].disk.deletions {
                self.servers.iter_mut().for_each(|server| server.disk.delete(row));
            }
        }
        if let Some(donor) = topology.donor(url)
            && let Some(origin) = topology.origin_from(&donor.source, url)
        {
            self.servers[target].disk.gaps.retain(|(debt, _), _| !(debt.is_notice && topology.is_gone(debt)));
            self.servers[target].disk.gaps.insert((donor, Extent::Everything), 0);
            self.servers[target].disk.record("origin", "", &origin, self.now);
        }
        let holders = [target].into_iter().chain(is_other_up.then_some(other));
        let gaps =
            holders.flat_map(|at| self.servers[at].disk.gaps_of(url).into_iter().map(move |gap| (at, gap)));
        Repair { target, gaps: gaps.collect() }
    }

    fn finish_repair(&mut self, topology: &Topology, Repair { target, gaps }: Repair) {
        self.step("repair ends", target);
        let (url, other) = (URLS[target], 1 - target);
        let is_other_up = self.servers[other].started.is_some();
        let (lost, gaps): (Vec<_>, Vec<_>) =
            gaps.into_iter().partition(|(_, (debt, _))| debt.is_notice && topology.is_gone(debt));
        let (notices, copies): (Vec<_>, Vec<_>) =
            gaps.into_iter().partition(|(_, gap)| gap.1 == Extent::Notice);
        for (holder, gap) in copies.into_iter().filter(|_| is_other_up) {
            let mut rows = self.servers[other].disk.rows.clone();
            rows.retain(|row| [Extent::Everything, Extent::Row(*row)].contains(&gap.1));
            self.servers[target].disk.rows.extend(rows);
            self.servers[holder].disk.gaps.remove(&gap);
        }
        let source = self.servers[other].state(URLS[other], self.now);
        if let Some(state) = source.filter(|_| self.servers[other].disk.gaps_of(url).is_empty()) {
            self.servers[target].disk.record("repaired", &state.id, &(), self.now);
            for (_, notice) in notices {
                self.servers[target].disk.gaps.remove(&notice);
            }
        }
        for (_, gap) in lost {
            let Some(since) = self.servers[target].disk.gaps.remove(&gap) else { continue };
            match topology.donor(url) {
                Some(donor) => drop(self.servers[target].disk.gaps.insert((donor, Extent::Everything), 0)),
                None => self.report_loss(since),
            }
        }
    }
}
