//! Message broker protocols.

pub(crate) mod amqp;
pub(crate) mod kafka;
pub(crate) mod mqtt;
pub(crate) mod nats;
pub(crate) mod pulsar;
pub(crate) mod rocketmq;
