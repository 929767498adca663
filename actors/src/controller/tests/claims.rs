//! Property test: whatever IDs agents claim, truthfully or not and to any node, each ID maps to one machine
//! on all nodes.

use proptest::prelude::*;

use super::*;
use crate::local_state::Memory;
use crate::metadata::dictionary::Entry;

const NODES: usize = 3;
const MACHINES: usize = 4;

#[derive(Debug, Clone)]
enum Step {
    /// An agent connects with its last assigned ID, or with none.
    Connect { node: usize, machine: usize, remembers: bool },
    /// An agent claims an ID with an arbitrary node prefix and counter.
    Claim { node: usize, machine: usize, id: u32 },
    /// A node receives all of another node's entries.
    Replicate { from: usize, to: usize },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let (node, machine) = (0..NODES, 0..MACHINES);
    let step = prop_oneof![
        3 => (node.clone(), machine.clone(), any::<bool>())
            .prop_map(|(node, machine, remembers)| Step::Connect { node, machine, remembers }),
        // Counters that the nodes have reached or will reach.
        3 => (node.clone(), machine, 1..=NODES as u32, 1..=MACHINES as u32)
            .prop_map(|(node, machine, giver, counter)| {
                let id = giver << 22 | counter;
                Step::Claim { node, machine, id }
            }),
        1 => (node.clone(), node).prop_map(|(from, to)| Step::Replicate { from, to }),
    ];
    proptest::collection::vec(step, 1..40)
}

fn machine_id(machine: usize) -> String {
    format!("machine-{machine}")
}

/// All agent entries in a dictionary.
fn known(dictionary: &Dictionary) -> Vec<Entry> {
    let ids = (1..=NODES as u32).flat_map(|node| (1..=4 * MACHINES as u32).map(move |at| node << 22 | at));
    let named = ids.filter_map(|id| Some((id, dictionary.resolve(Kind::Agent, id).unwrap()?)));
    named.map(|(id, name)| Entry { kind: Kind::Agent, id, name }).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    #[test]
    fn claimed_ids_never_map_to_two_machines(steps in steps()) {
        let nodes: Vec<Dictionary> = (1..=NODES as u16)
            .map(|number| {
                let config = dictionary::Config::new(NodeId::new(number).unwrap());
                Dictionary::open(Disk::in_memory(&Memory::default()), config, &HashMap::new()).unwrap()
            })
            .collect();
        // The IDs that nodes have signed.
        let mut given: Vec<(u32, usize)> = Vec::new();
        let mut greet = |node: usize, machine: usize, agent_id: u32| {
            let hello = wire::Hello { agent_id, ..hello(&machine_id(machine)) };
            let introduction = HelloRequest { hello, is_proven: given.contains(&(agent_id, machine)) };
            let reported = identify(&nodes[node], introduction).unwrap();
            if !given.contains(&(reported, machine)) {
                given.push((reported, machine));
            }
            reported
        };
        let mut last = [0; MACHINES];
        for step in steps {
            match step {
                Step::Connect { node, machine, remembers } => {
                    let had = if remembers { last[machine] } else { 0 };
                    let reported = greet(node, machine, had);
                    prop_assert!(had == 0 || reported == had, "{machine}: {had:#x} became {reported:#x}");
                    last[machine] = reported;
                }
                Step::Claim { node, machine, id } => {
                    greet(node, machine, id);
                }
                Step::Replicate { from, to } => {
                    nodes[to].learn(&known(&nodes[from]), false).unwrap();
                }
            }
        }
        for from in &nodes {
            for to in &nodes {
                let reported = to.learn(&known(from), false).unwrap();
                prop_assert_eq!(reported.conflicts, 0);
            }
        }
        prop_assert!(nodes.iter().all(|node| node.conflicts() == 0));
    }
}
