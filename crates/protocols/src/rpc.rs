//! Remote call protocols that are not based on HTTP.

pub(crate) mod dubbo;
pub(crate) mod fastcgi;
pub(crate) mod thrift;
