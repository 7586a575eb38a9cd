//! Judges of all reads. `probes` generates the reads from the server's command table.

mod expiry;
mod leaderless;
mod loading;
mod probes;
