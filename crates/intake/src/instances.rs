//! Remembers the host and process of SkyWalking instances. Their agents report those every few minutes, apart
//! from the telemetry.

use std::{collections::HashMap, net::IpAddr};

use metaflow_intake_formats::{Group, Labels};

use crate::{fingerprint, source::first};

/// Instances that are remembered, in at most 20 MB.
const INSTANCES_MAX: usize = 50_000;
const LOCATION_BYTES_MAX: usize = 320;
const LOCATION: [&str; 2] = ["host.name", "process.pid"];

/// By sender and a hash of the service and instance name.
#[derive(Debug, Default)]
pub(crate) struct Instances(HashMap<(IpAddr, u64), Labels>);

impl Instances {
    /// Learns from the resources that have a location, and adds it to those that do not.
    pub(crate) fn complete(&mut self, sender: IpAddr, groups: &mut [Group]) {
        for Group { resource, .. } in groups {
            let names = ["service.name", "service.instance.id"].map(|name| first(resource, &[name]));
            let key = (sender, fingerprint(names));
            let location: Labels = resource.iter().filter(|(name, _)| LOCATION.contains(name)).collect();
            if location.is_empty() {
                if let Some(known) = self.0.get(&key) {
                    *resource = resource.iter().chain(known.iter()).collect();
                }
            } else if location.bytes() <= LOCATION_BYTES_MAX {
                if self.0.len() >= INSTANCES_MAX && !self.0.contains_key(&key) {
                    // Instances that still run report again.
                    self.0.clear();
                }
                self.0.insert(key, location);
            }
        }
    }
}
