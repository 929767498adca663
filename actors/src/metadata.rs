//! Metadata that rows refer to: the tag dictionary, resources, operator overrides, replicated records, and
//! the placement of agents and dictionary partitions on nodes.

pub mod address_matcher;
pub mod dictionary;
pub mod ids;
pub mod overrides;
pub mod records;
pub mod resources;

pub use metaflow_placement as placement;
