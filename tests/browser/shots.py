"""Takes screenshots of the console for review: ``python -m tests.browser.shots DIRECTORY [SCENE ...]``."""

import asyncio
import os
import sys
from pathlib import Path

from playwright.async_api import async_playwright

from tests.browser.conftest import CHROMIUM, open_console
from tests.browser.scenes import SCENES

WIDTHS = {390: 844, 1280: 800, 1920: 1080}


async def main(folder: Path, names: list[str]) -> None:
    """Capture each scene at each width in both colour schemes."""
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
        for name in names or SCENES:
            for width, height in WIDTHS.items():
                for scheme in ("light", "dark"):
                    size = {"width": width, "height": height}
                    async with open_console(browser, SCENES[name](), viewport=size, color_scheme=scheme) as view:
                        await view.page.screenshot(path=folder / f"{name}-{width}-{scheme}.png", full_page=True)
        await browser.close()


if __name__ == "__main__":
    os.makedirs(sys.argv[1], exist_ok=True)
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2:]))
