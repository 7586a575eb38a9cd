//! Operations on sessions, which keep the outcomes of writes so that each is applied only once.

use super::{Alone, AloneFacts, TableChange};
use crate::{
    Command, MAX_SESSION_IDLE_MS, MIN_SESSION_IDLE_MS, Operation, Outcome, Touched,
    apply::Context,
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    command::operation::row,
    error::{Error, Rejection, Result},
};

impl<'a> Alone<'a> for row::OpenSession<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts {
            touches: Touched::SharedRoom,
            table_change: TableChange::OpensSession(*self.session),
            payload_bytes: 0,
        }
    }

    fn check(&self, command: &Command) -> Result<()> {
        check_no_session(command)?;
        if *self.session == 0 {
            return Err(Error::Invalid("a new session has the id 0; choose a random one".into()));
        }
        let (idle_ms, least, most) = (self.idle_ms, MIN_SESSION_IDLE_MS, MAX_SESSION_IDLE_MS);
        if (least..=most).contains(idle_ms) {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "the session's idle time is {idle_ms} ms and the limit is {least} to {most} ms; choose \
             a time in this range"
        )))
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.session);
        out.varint(*self.idle_ms);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::OpenSession { session: reader.varint()?, idle_ms: reader.varint()? })
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let Context { machine, hash, .. } = context;
        let (session, idle_ms) = (*self.session, *self.idle_ms);
        let limit = machine.session_bytes_limit();
        machine.sessions.open(session, idle_ms, machine.clock, limit)?;
        hash.session(session, &idle_ms.to_le_bytes());
        Ok(Outcome::SessionOpened { session })
    }
}

impl<'a> Alone<'a> for row::CloseSession<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts {
            // Who knows a session's id may use it.
            touches: Touched::Nothing,
            table_change: TableChange::ClosesSession(*self.session),
            payload_bytes: 0,
        }
    }

    fn check(&self, command: &Command) -> Result<()> {
        check_no_session(command)
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.session);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::CloseSession { session: reader.varint()? })
    }

    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        if !context.machine.sessions.close(*self.session) {
            return Err(Rejection::SessionExpired);
        }
        context.hash.session(*self.session, b"closed");
        Ok(Outcome::Done)
    }
}

fn check_no_session(command: &Command) -> Result<()> {
    match command.session {
        None => Ok(()),
        Some(_) => Err(Error::Invalid(
            "a session cannot open or close sessions; send the command without one".into(),
        )),
    }
}
