"""Signals become requests to stop, and what handled them before handles them again afterwards."""

from __future__ import annotations

import os
import signal
import threading
import time

import pytest

from raftdiff.runtime.processes import interrupts
from raftdiff.runtime.processes.interrupts import Interrupted, handle_stop_signals


@pytest.mark.parametrize(("signum", "code"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_first_signal_waits_for_next_safe_point(signum, code):
    with handle_stop_signals() as stop:
        assert not stop
        stop.check()
        os.kill(os.getpid(), signum)
        assert stop
        with pytest.raises(Interrupted, match=signal.Signals(signum).name) as stopped:
            stop.check()
    assert stopped.value.exit_code == code


def test_second_signal_stops_at_once():
    with handle_stop_signals() as stop:
        os.kill(os.getpid(), signal.SIGTERM)
        with pytest.raises(Interrupted) as stopped:
            os.kill(os.getpid(), signal.SIGINT)
        assert stop
    assert stopped.value.exit_code == 130


def test_grace_period_expires_without_safe_point(monkeypatch):
    monkeypatch.setattr(interrupts, "GRACE_S", 0.01)
    with handle_stop_signals(), pytest.raises(Interrupted) as stopped:
        os.kill(os.getpid(), signal.SIGTERM)
        while True:
            pass
    assert stopped.value.exit_code == 143


def test_grace_period_ends_wait_again_after_deferred_work(monkeypatch):
    monkeypatch.setattr(interrupts, "GRACE_S", 0.05)
    has_finished = False
    with handle_stop_signals() as stop, pytest.raises(Interrupted):
        with stop.deferred():
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(0.3)
            has_finished = True
        time.sleep(60)
    assert has_finished


def test_handlers_are_restored_and_no_thread_is_left():
    signals = (signal.SIGTERM, signal.SIGINT)
    before = [signal.getsignal(signum) for signum in signals]
    threads = set(threading.enumerate())
    with pytest.raises(Interrupted), handle_stop_signals() as stop:
        os.kill(os.getpid(), signal.SIGTERM)
        stop.check()
    assert [signal.getsignal(signum) for signum in signals] == before
    assert set(threading.enumerate()) <= threads


def test_worker_thread_installs_no_signal_handlers():
    before = signal.getsignal(signal.SIGTERM)
    found: list[object] = []

    def work() -> None:
        with handle_stop_signals() as stop:
            found.extend([bool(stop), signal.getsignal(signal.SIGTERM)])

    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    assert found == [False, before]


def test_interrupt_is_not_caught_as_exception():
    assert not issubclass(Interrupted, Exception)
