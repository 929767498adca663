//! The client and server tags of a row: process, container, host, pod, service and so on.
//!
//! The labeler resolves them by address and process. They are stored as IDs rather than strings.

use crate::{
    column::{Column, ColumnData, Declared, columns},
    enums::{Kind, TagSource, VALUES_OF_KIND},
};

/// The VPC ID for addresses outside all known networks: DeepFlow's -2 as an unsigned number. Only the
/// highest-numbered node could allocate it to a VPC, and only after four million others.
pub const INTERNET_EPC: u32 = 2_u32.wrapping_neg();

/// A tagged side of a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowSide {
    Client,
    Server,
    /// The process that the row describes, on the agent's host.
    Process,
}

macro_rules! tags {
    ($( #[doc = $doc:literal] $name:ident : $ty:ident $role:expr ; )*) => {
        // Sorted rows have long runs of equal tags, which take a third of the space without T64.
        const TAGS: &[Declared] = columns! { $( #[doc = $doc] _ => $name: $ty $role, "ZSTD(1)"; )* };

        /// The tags of one side.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
        pub struct Tags {
            $( #[doc = $doc] pub $name: tags!(@item $ty), )*
        }

        impl Tags {
            /// Appends all tag columns to `out`. `row_value` holds each row's index into `distinct`.
            pub fn spread(distinct: &[Self], row_value: &[u32], out: &mut Vec<ColumnData>) {
                $( out.push(ColumnData::$ty(gather(distinct, row_value, |tags| tags.$name))); )*
            }
        }
    };
    (@item U8) => { u8 };
    (@item U32) => { u32 };
    (@item Ip) => { [u8; 16] };
}

tags! {
    /// IP address
    ip: Ip Address;
    /// region
    region_id: U32 Dictionary(Kind::Region);
    /// availability zone
    az_id: U32 Dictionary(Kind::Az);
    /// machine that runs the agent
    host_id: U32 Dictionary(Kind::Host);
    /// cloud or virtual machine
    chost_id: U32 Dictionary(Kind::Chost);
    /// machine that runs the virtual machine
    hypervisor_id: U32 Dictionary(Kind::Hypervisor);
    /// VPC of the address; 4294967294 is the internet
    l3_epc_id: U32 Plain;
    /// virtual private cloud
    vpc_id: U32 Dictionary(Kind::Vpc);
    /// subnet
    subnet_id: U32 Dictionary(Kind::Subnet);
    /// kind of the device that owns the address
    l3_device_type: U8 Enum(VALUES_OF_KIND);
    /// device that owns the address
    l3_device_id: U32 Plain;
    /// Kubernetes cluster
    pod_cluster_id: U32 Dictionary(Kind::PodCluster);
    /// Kubernetes node
    pod_node_id: U32 Dictionary(Kind::PodNode);
    /// Kubernetes namespace
    pod_ns_id: U32 Dictionary(Kind::PodNs);
    /// Kubernetes workload
    pod_group_id: U32 Dictionary(Kind::PodGroup);
    /// Kubernetes pod
    pod_id: U32 Dictionary(Kind::Pod);
    /// Kubernetes service
    pod_service_id: U32 Dictionary(Kind::PodService);
    /// Kubernetes ingress
    pod_ingress_id: U32 Dictionary(Kind::PodIngress);
    /// load balancer
    lb_id: U32 Dictionary(Kind::Lb);
    /// NAT gateway
    natgw_id: U32 Dictionary(Kind::NatGateway);
    /// VPC of the network interface
    l2_vpc_id: U32 Dictionary(Kind::Vpc);
    /// service named by an operator or a service registry
    service_id: U32 Dictionary(Kind::Service);
    /// process, identified by its command or script
    process_id: U32 Dictionary(Kind::Process);
    /// process ID on its host
    pid: U32 Plain;
    /// container
    container_id: U32 Dictionary(Kind::Container);
    /// systemd unit, or Compose or Swarm service
    unit_id: U32 Dictionary(Kind::Unit);
    /// instance kind
    auto_instance_type: U8 Enum(VALUES_OF_KIND);
    /// first known of: pod, process, node, device, internet, address
    auto_instance_id: U32 TypedDictionary;
    /// service kind
    auto_service_type: U8 Enum(VALUES_OF_KIND);
    /// first of: static service, pod service, workload, unit, process, service, device, internet, address
    auto_service_id: U32 TypedDictionary;
    /// how the tags were resolved
    tag_source: U8 Enum(TagSource::VALUES);
}

/// All tag columns, with this suffix.
pub(crate) fn columns(side: &'static str) -> impl Iterator<Item = Column> {
    TAGS.iter().map(move |declared| Column::new(declared, side, 0))
}

/// Builds one tag's column. In most batches a tag has a single value, so that case is a plain fill.
fn gather<T: Copy + PartialEq>(distinct: &[Tags], of_row: &[u32], tag: impl Fn(&Tags) -> T) -> Vec<T> {
    let values: Vec<T> = distinct.iter().map(tag).collect();
    match values.first() {
        None => Vec::new(),
        Some(first) if values.iter().all(|value| value == first) => vec![*first; of_row.len()],
        Some(_) => of_row.iter().map(|position| values[*position as usize]).collect(),
    }
}
