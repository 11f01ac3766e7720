"""A program's output becomes whole, labelled and harmless lines."""

from appliance.trainer.programs.echo import REDRAW_INTERVAL_S, LineEcho


def test_lines_of_two_sites_do_not_mix_however_the_output_is_split(capsys):
    first, second = LineEcho("a"), LineEcho("b")
    for byte in "größe\r\n\nlast".encode():
        first.write(bytes([byte]))
        second.write(bytes([byte]))
    first.finish()
    assert capsys.readouterr().err.splitlines() == ["a | größe", "b | größe", "a | ", "b | ", "a | last"]


def test_progress_bar_gives_a_line_now_and_then_and_its_last_state(capsys):
    now = 0.0
    echo = LineEcho(clock=lambda: now)
    for step in range(100):
        now = step * REDRAW_INTERVAL_S / 50
        echo.write(b"\r%d %%" % step)
    echo.write(b"\n")
    assert capsys.readouterr().err.splitlines() == ["0 %", "50 %", "99 %"]


def test_control_codes_do_not_reach_the_terminal(capsys):
    LineEcho().write(b"\x1b[31mred\x1b[0m\x1b[2J \x1b]0;title\x07\n")
    assert capsys.readouterr().err == "red \\x1b]0;title\\x07\n"
