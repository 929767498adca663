//! Fault injection for the sandbox, generated from the seed.

use std::time::Duration;

use anyhow::Result;
use tokio::time::Instant;

use super::{AGENTS, Sandbox, store_index};
use crate::simulation::Random;

/// How to undo a fault: repair a link or restart a node.
enum Repair {
    Link(usize, usize),
    Node(usize),
}

impl Sandbox {
    /// Injects faults for the given duration. Returns how many.
    pub(super) async fn inject_faults(&mut self, random: &mut Random, duration: Duration) -> Result<u32> {
        let end = Instant::now() + duration;
        let mut repairs: Vec<(Instant, Repair)> = Vec::new();
        let mut faults = 0;
        while Instant::now() < end {
            self.fault(random, &mut repairs);
            faults += 1;
            tokio::time::sleep(Duration::from_millis(random.between(100, 700))).await;
            let now = Instant::now();
            for at in (0..repairs.len()).rev() {
                if repairs[at].0 <= now {
                    match repairs.swap_remove(at).1 {
                        Repair::Link(from, to) => self.links.repair(from, to),
                        Repair::Node(node) => self.members[node].start()?,
                    }
                }
            }
        }
        Ok(faults)
    }

    fn fault(&mut self, random: &mut Random, repairs: &mut Vec<(Instant, Repair)>) {
        let nodes = self.members.len();
        let node = random.index(nodes);
        let other = (node + 1 + random.index(nodes - 1)) % nodes;
        let agent = nodes + random.index(AGENTS);
        let store = store_index(nodes);
        let lasts = Duration::from_millis(random.between(200, 2_500));
        let until = Instant::now() + lasts;
        let delay = Duration::from_millis(random.between(5, 400));
        let mut links = Vec::new();
        match random.below(100) {
            // Cut in both directions, or in one.
            0..15 => links.extend([(node, other), (other, node)]),
            15..30 => links.push((node, other)),
            30..38 => {
                links.extend((0..nodes).filter(|to| *to != node).flat_map(|to| [(node, to), (to, node)]))
            }
            38..48 => links.push(if random.percent(50) { (agent, node) } else { (node, agent) }),
            48..58 => links.push(if random.percent(50) { (store, node) } else { (node, store) }),
            58..68 => self.links.drop_response(node, store),
            68..74 => self.links.drop_response(agent, node),
            74..78 => self.links.drop_response(node, other),
            78..88 => {
                for (from, to) in [(node, other), (node, store), (agent, node)] {
                    self.links.slow(from, to, delay);
                    repairs.push((until, Repair::Link(from, to)));
                }
            }
            _ => {
                self.members[node].kill();
                repairs.push((until, Repair::Node(node)));
            }
        }
        for (from, to) in links {
            self.links.cut(from, to);
            repairs.push((until, Repair::Link(from, to)));
        }
    }
}
