//! Bodies of requests and responses: decoding, patches and content negotiation.

pub(crate) mod decode;
pub(crate) mod field_paths;
pub(crate) mod negotiate;
pub(crate) mod patch;
pub(crate) mod protobuf;
