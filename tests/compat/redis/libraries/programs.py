"""Installs the packages of each library, and gives the command of its program."""

import os
import shutil
from pathlib import Path

from harness import tools

HERE = Path(__file__).resolve().parent
REQUIREMENTS = "tests/compat/redis/libraries/python/requirements.txt"
OM_REQUIREMENTS = "tests/compat/redis/libraries/python/redis-om/requirements.txt"


def in_go(name: str, package: str = "") -> list:
    tools.needs("go")
    tools.install("the Go modules", "go", "mod", "download", cwd=HERE / "go")
    program = tools.CACHE / "redis-go" / name
    build = "go", "build", "-o", program, package or f"./{name}"
    tools.output(*build, cwd=HERE / "go", env=os.environ | {"CGO_ENABLED": "0"})
    return [program]


def in_node(name: str) -> list:
    def fill(home: Path) -> None:
        for file in HERE.glob("node/package*.json"):
            shutil.copy(file, home)
        options = "--prefix", home, "--engine-strict", "--ignore-scripts"
        tools.install("the packages for Node.js", "npm", "ci", *options)

    tools.needs("node", "npm")
    home = tools.cached("redis-node", fill, HERE / "node/package-lock.json")
    # Node looks for packages beside the program.
    for file in HERE.glob("node/*.js"):
        shutil.copy(file, home)
    return ["node", home / f"{name}.js"]


def in_java(name: str) -> list:
    def fill(home: Path) -> None:
        maven = "mvn", "--batch-mode", "--quiet", "--file", pom, "dependency:copy-dependencies"
        tools.install("the packages for Java", *maven, f"-DoutputDirectory={home}")

    tools.needs("java", "mvn")
    pom = HERE / "java/pom.xml"
    return ["java", "-cp", tools.cached("redis-java", fill, pom) / "*", HERE / f"java/{name}.java"]


def in_python(name: str, *arguments: object) -> list:
    return [tools.python_with(REQUIREMENTS), HERE / f"python/{name}.py", *arguments]


def django_tests() -> list:
    return in_python("django_tests", tools.python_source(REQUIREMENTS, "django") / "tests")


def redis_om() -> list:
    return [tools.python_with(OM_REQUIREMENTS), HERE / "python/redis_om_models.py"]


def in_ruby(name: str) -> list:
    tools.system_program("ruby")
    if not tools.succeeds("ruby", "-e", 'gem "redis", "~> 4.1"'):
        tools.apt("install_package", "ruby-redis")
    return ["ruby", HERE / f"ruby/{name}.rb"]


def in_php(name: str) -> list:
    tools.system_program("php", "php-cli")
    if not tools.succeeds("php", "--ri", "redis"):
        tools.apt("install_package", "php-redis")
    return ["php", HERE / f"php/{name}.php"]


#: The function that gives a program's command, and its arguments. All other programs are named
#: after their library, and run in Node.js.
PROGRAMS = {
    **{name: (in_go, name) for name in ("go-redis", "go-redis-cluster", "redsync", "rate-limits")},
    "redis_exporter": (in_go, "redis_exporter", "github.com/oliver006/redis_exporter"),
    "jedis": (in_java, "WithJedis"),
    "jedis-cluster": (in_java, "JedisOnCluster"),
    "lettuce": (in_java, "WithLettuce"),
    "lettuce-cluster": (in_java, "LettuceOnCluster"),
    "redisson": (in_java, "WithRedisson"),
    "redisson-cluster": (in_java, "RedissonOnCluster"),
    "redisson-restart": (in_java, "RedissonWrites"),
    "coredis-restart": (in_python, "coredis_writes"),
    "django": (in_python, "django_cache", "django.core.cache.backends.redis.RedisCache"),
    "django-redis": (in_python, "django_cache", "django_redis.cache.RedisCache"),
    "django-tests": (django_tests,),
    "flask-session": (in_python, "flask_session_store"),
    "redis-om": (redis_om,),
    "redis-py-cluster": (in_python, "redis_cluster"),
    "redis-py-restart": (in_python, "redis_writes"),
    "rq": (in_python, "rq_jobs"),
    "streaq": (in_python, "streaq_tasks"),
    "streaq-restart": (in_python, "streaq_restart"),
    "taskiq": (in_python, "taskiq_jobs"),
    "walrus": (in_python, "walrus_objects"),
    "redis-rb-cluster": (in_ruby, "redis_rb_cluster"),
    "redis-rb-restart": (in_ruby, "redis_rb"),
    "phpredis-cluster": (in_php, "phpredis_cluster"),
}


def command_of(test: str) -> list:
    library = test.removesuffix("-restart").removesuffix("-partition").removesuffix("-spread")
    prepare, *arguments = PROGRAMS.get(test) or PROGRAMS.get(library) or (in_node, library)
    return prepare(*arguments)
