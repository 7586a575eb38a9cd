"""The forms in which a client sends commands, and the replies in a shape common to all forms."""

import hashlib
import threading
from contextlib import suppress
from dataclasses import dataclass, field

from harness.resp import Client, ReplyError, request

#: ARGV has each command after its length.
SCRIPT = b"""
local replies, at = {}, 1
while ARGV[at] do
    local last = at + ARGV[at]
    replies[#replies + 1], at = redis.pcall(unpack(ARGV, at + 1, last)), last + 1
end
return replies
"""
LIBRARY = b"#!lua name=routes\nredis.register_function('%s', function(KEYS, ARGV) %s end)"
SEND_BYTES = 64 * 1024
CONFLICT = ReplyError("CONFLICT a watched key has changed")


@dataclass(frozen=True)
class Form:
    #: EVAL, EVALSHA or FCALL, if a script runs the commands.
    script: str | None = None
    is_multi: bool = False
    watches: bool = False
    #: Whether the request shares its packet with a script behind it, or on both sides.
    neighbours: int = 0
    publishes: bool = False
    is_alone: bool = False

    @property
    def is_atomic(self) -> bool:
        return self.is_multi or bool(self.script)


FORMS = {
    "alone": Form(is_alone=True),
    "pipeline": Form(neighbours=1),
    "after-script": Form(neighbours=2),
    "multi": Form(is_multi=True),
    "multi-watch": Form(is_multi=True, watches=True),
    "multi-pipelined": Form(is_multi=True, neighbours=1),
    "eval": Form("EVAL"),
    "evalsha": Form("EVALSHA", neighbours=2),
    "fcall": Form("FCALL"),
    "multi-eval": Form("EVAL", is_multi=True, publishes=True),
    "multi-evalsha": Form("EVALSHA", is_multi=True),
    "multi-fcall": Form("FCALL", is_multi=True),
}


@dataclass
class Outcome:
    #: The reply to each command. After an abort, there are none.
    replies: list = field(default_factory=list)
    abort: ReplyError | None = None
    #: Whether MULTI refused a command before EXEC.
    is_unqueued: bool = False
    #: The error of a script inside a transaction that went on.
    script_error: ReplyError | None = None
    neighbours: list = field(default_factory=list)


def exchange(client: Client, commands: list[list]) -> list:
    """A pipeline of any size: a node stops reading while its replies are unread."""
    if len(commands) < 10:
        return client.pipeline(commands)
    data = b"".join(request(*command) for command in commands)

    def send() -> None:
        with suppress(OSError):  # The reader reports it.
            # The socket's timeout is for a whole call.
            for at in range(0, len(data), SEND_BYTES):
                client.socket.sendall(data[at : at + SEND_BYTES])

    threading.Thread(target=send, daemon=True).start()
    return [client.read() for _ in commands]


def load_code(form: Form, loader: Client, name: bytes) -> list:
    """Loads code that no node has seen. Returns the first words of its call."""
    text = SCRIPT + b"--" + name
    if form.script == "FCALL":
        loader.call("FUNCTION", "LOAD", "REPLACE", LIBRARY % (name, SCRIPT))
        return ["FCALL", name]
    if form.script == "EVALSHA":
        loader.call("SCRIPT", "LOAD", text)
        return ["EVALSHA", hashlib.sha1(text).hexdigest()]
    return ["EVAL", text]


def send(form: Form, client: Client, code: list, commands: list[list], other: bytes) -> Outcome:
    """The first and the last command are the writes around the call. Neighbours write `other`."""
    first, *inner, last = commands
    if form.is_alone:
        # A round trip for each of many commands would take too long.
        head = [client.pipeline([command])[0] for command in commands[:-1][:100]]
        return Outcome(head + exchange(client, commands[len(head) :]))
    sent = commands
    if form.script:
        called = inner if form.is_multi else commands
        script = [*code, 1, first[1], *(word for one in called for word in (len(one), *one))]
        sent = [first, script, last] if form.is_multi else [script]
    if form.watches:
        client.call("WATCH", first[1], last[1])
    if form.is_multi:
        sent = [["MULTI"], *sent, *[["PUBLISH", other, 1]] * form.publishes, ["EXEC"]]
    neighbour = [["EVAL", "return redis.call('INCR', KEYS[1])", 1, other]]
    before, behind = neighbour * (form.neighbours > 1), neighbour * (form.neighbours > 0)
    received = exchange(client, before + sent + behind)
    start, stop = len(before), len(before) + len(sent)
    outcome = unpack(form, received[start:stop])
    outcome.neighbours = received[:start] + received[stop:]
    return outcome


def unpack(form: Form, received: list) -> Outcome:
    if not form.is_atomic:
        return Outcome(received)
    replies = received[-1]
    if not isinstance(replies, list):
        # The cause of EXECABORT is an earlier reply.
        errors = (one for one in received if isinstance(one, ReplyError))
        return Outcome(abort=next(errors, CONFLICT), is_unqueued="EXECABORT" in str(replies))
    if not (form.is_multi and form.script):
        return Outcome(replies)
    first, script, last = replies[:3]
    if isinstance(script, ReplyError):
        return Outcome([first, script, last], script_error=script)
    return Outcome([first, *script, last])
