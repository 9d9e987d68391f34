//! The description of a kind, from its CustomResourceDefinition: names, structural schema and table columns. Discovery,
//! OpenAPI documents and tables are generated from it.

pub(crate) mod age;
pub(crate) mod discovery;
pub(crate) mod field_hints;
pub(crate) mod object_meta;
pub(crate) mod openapi;
pub(crate) mod resource_info;
pub(crate) mod scale;
pub(crate) mod structural;
pub(crate) mod table;
