//! Agent identity: binds an agent to its key, and its numeric ID to that identity.
//!
//! A token or certificate only admits an agent. Its identity is derived from its machine ID and a random key
//! that it generated: `<machine ID>~<fingerprint>`. Every node computes the same identity without shared
//! state, and all downstream code identifies the agent and its host by that string alone. The same machine ID
//! with a different key is therefore a different agent. Nodes do not store the key.
//!
//! The numeric ID is too short to be derived. The node that assigns it signs it together with the identity,
//! so that other nodes can accept it before it reaches their dictionaries. A node without a cluster secret is
//! standalone and accepts no such proof.

use metaflow_actors::controller::HelloRequest;
use metaflow_wire::{AGENT_KEY_BYTES, FINGERPRINT_DIGITS, Hello, Welcome};
use tonic::Status;

use crate::auth::cluster_secret::{Purpose, Secret};
use crate::auth::secrets::Digest;

/// Leaves room for the fingerprint in a dictionary entry.
const MACHINE_ID_BYTES_MAX: usize = 200;

#[derive(Clone, Debug)]
pub(crate) struct Proofs(Option<Secret>);

impl Proofs {
    pub(crate) fn new(secret: Option<Secret>) -> Self {
        Self(secret)
    }

    /// Verifies that the ID an agent claims was assigned to it. Call [`identify`] first.
    pub(super) fn check(&self, mut hello: Hello) -> HelloRequest {
        let proof = std::mem::take(&mut hello.agent_id_proof);
        let signed = signed_message(hello.agent_id, &hello.machine_id);
        let is_proven =
            self.0.as_ref().is_some_and(|secret| secret.verify(Purpose::AgentId, &signed, &proof));
        HelloRequest { hello, is_proven }
    }

    /// Adds the proof for an agent's assigned ID.
    pub(super) fn sign(&self, welcome: &mut Welcome, machine_id: &str) {
        if let Some(secret) = &self.0 {
            let tag = secret.sign(Purpose::AgentId, &signed_message(welcome.agent_id, machine_id));
            welcome.agent_id_proof = tag.as_ref().to_vec();
        }
    }
}

/// Replaces the machine ID in a Hello with the agent's identity, and removes the key.
pub(super) fn identify(hello: &mut Hello) -> Result<(), Status> {
    let key = std::mem::take(&mut hello.key);
    if key.len() != AGENT_KEY_BYTES {
        return Err(Status::invalid_argument(format!(
            "the Hello has no agent key of {AGENT_KEY_BYTES} bytes: upgrade the agent"
        )));
    }
    if !(1..=MACHINE_ID_BYTES_MAX).contains(&hello.machine_id.len()) || hello.machine_id.contains('~') {
        return Err(Status::invalid_argument(format!(
            "the machine ID must have 1 to {MACHINE_ID_BYTES_MAX} bytes and no `~`: set machine_id in \
             agent.toml"
        )));
    }
    let digest = Digest::of(&[&key, hello.machine_id.as_bytes()].concat()).to_hex();
    hello.machine_id = format!("{}~{}", hello.machine_id, &digest[..FINGERPRINT_DIGITS]);
    Ok(())
}

fn signed_message(agent_id: u32, machine_id: &str) -> Vec<u8> {
    [&agent_id.to_be_bytes(), machine_id.as_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proofs(lines: &[&str]) -> Proofs {
        Proofs::new(Some(Secret::of(lines)))
    }

    fn identity(machine_id: &str, key: &[u8]) -> Result<String, Status> {
        let mut hello = Hello { machine_id: machine_id.to_owned(), key: key.to_vec(), ..Hello::default() };
        identify(&mut hello)?;
        assert!(hello.key.is_empty(), "the key is not kept");
        Ok(hello.machine_id)
    }

    #[test]
    fn only_the_holder_of_a_key_has_its_identity() {
        let victim = identity("m", &[1; 32]).unwrap();
        assert_eq!(metaflow_wire::host_machine_id(&victim), "m");
        assert_eq!(identity("m", &[1; 32]).unwrap(), victim);
        assert_ne!(identity("m", &[2; 32]).unwrap(), victim);
        for (machine_id, key) in
            [("m", &[][..]), (&*victim, &[2; 32]), ("", &[1; 32]), (&"m".repeat(201), &[1; 32])]
        {
            assert_eq!(identity(machine_id, key).unwrap_err().code(), tonic::Code::InvalidArgument);
        }
    }

    fn is_accepted(by: &Proofs, issuer: &Proofs, change: impl Fn(&mut Hello)) -> bool {
        let mut welcome = Welcome { agent_id: 7 << 22 | 5, ..Welcome::default() };
        issuer.sign(&mut welcome, "machine");
        let mut hello = Hello {
            agent_id: welcome.agent_id,
            machine_id: "machine".to_owned(),
            agent_id_proof: welcome.agent_id_proof,
            ..Hello::default()
        };
        change(&mut hello);
        let HelloRequest { hello, is_proven } = by.check(hello);
        assert!(hello.agent_id_proof.is_empty(), "it is not kept");
        is_proven
    }

    #[test]
    fn only_proofs_from_cluster_nodes_are_accepted() {
        let [node, other, stranger] = ["1", "1", "2"].map(|line| proofs(&[line]));
        let alone = Proofs::new(None);
        assert!(is_accepted(&other, &node, |_| {}));
        for (by, issuer) in [(&stranger, &node), (&node, &alone), (&alone, &alone), (&alone, &node)] {
            assert!(!is_accepted(by, issuer, |_| {}));
        }
        assert!(!is_accepted(&other, &node, |hello| hello.agent_id += 1));
        assert!(!is_accepted(&other, &node, |hello| hello.machine_id.push('x')));
        assert!(!is_accepted(&other, &node, |hello| hello.agent_id_proof.clear()));
        assert!(!is_accepted(&other, &node, |hello| hello.agent_id_proof[3] ^= 1));
    }

    #[test]
    fn proofs_survive_secret_rotation() {
        let [old, both, new] = [&["1"][..], &["2", "1"], &["2"]].map(proofs);
        assert!(is_accepted(&both, &old, |_| {}) && is_accepted(&new, &both, |_| {}));
        assert!(!is_accepted(&new, &old, |_| {}));
    }
}
