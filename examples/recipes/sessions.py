"""Web sessions that end after 30 idle minutes."""

import secrets

import larder

IDLE = 30 * 60


def log_in(sessions: larder.Client, user: str) -> str:
    cookie = secrets.token_urlsafe()
    sessions.set(cookie, user, ttl=IDLE)
    return cookie


def user_of(sessions: larder.Client, cookie: str) -> str | None:
    entry = sessions.get_entry(cookie)
    if entry is None:
        return None
    # A touch is a write, so extend the session at most once a minute.
    if entry.ttl is not None and entry.ttl < IDLE - 60:
        sessions.touch(cookie, IDLE)
    return entry.value.decode()


with larder.connect(keyspace="sessions") as sessions:
    cookie = log_in(sessions, "ann")
    print("after login:", user_of(sessions, cookie))
    sessions.delete(cookie)
    print("after logout:", user_of(sessions, cookie))
