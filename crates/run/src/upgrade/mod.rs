//! Supplies what the runs of earlier releases didn't record. Each function is called once, where that
//! record is read, so that the rest of Tina sees today's formats. The journal's tables are upgraded in
//! `journal::migrations`, and the text of a config in [`tina_config::migrate_stored`].

pub(crate) mod batch;
pub(crate) mod held_out;
pub(crate) mod provenance;
pub(crate) mod records;
pub(crate) mod settings;
pub(crate) mod stop_tokens;
