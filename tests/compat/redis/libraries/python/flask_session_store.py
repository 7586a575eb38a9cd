"""Flask-Session and cachelib: users of a Flask application log in while a node dies."""

import os

from cachelib import RedisCache
from flask import Flask, jsonify, session
from flask_session import Session
from redis import Redis, RedisError

from leader import was_killed

client = Redis.from_url(os.environ["REDIS_URL"])
app = Flask(__name__)
app.config.update(SESSION_TYPE="redis", SESSION_REDIS=client, TESTING=True)
Session(app)


@app.post("/login/<name>")
def login(name: str):
    session["name"] = name
    return "welcome"


@app.get("/name")
def name():
    return jsonify(session.get("name"))


@app.post("/logout")
def logout():
    session.clear()
    return "bye"


browsers, failed = [], 0
while not was_killed():
    browser = app.test_client()
    try:
        assert browser.post(f"/login/user-{len(browsers)}").text == "welcome"
    except RedisError:
        failed += 1
        continue
    browsers.append(browser)
    if len(browsers) == 100:
        print("ready", flush=True)

for number, browser in enumerate(browsers):
    assert browser.get("/name").json == f"user-{number}"
browsers[0].post("/logout")
assert browsers[0].get("/name").json is None

cache = RedisCache(client, key_prefix="cache:")
assert cache.set_many({"a": 1, "b": [2]}, timeout=60) == ["a", "b"]
assert cache.get_many("a", "b", "c") == [1, [2], None]
assert cache.add("d", 4) and not cache.add("d", 5)
assert cache.inc("hits", 5) == 5 and cache.dec("hits") == 4
assert cache.delete_many("a", "b") == ["a", "b"] and not cache.has("a")
assert cache.clear() and cache.get("d") is None

print(f"kept {len(browsers)} sessions, {failed} failed; all methods of cachelib")
