// Ask before the demo page discards objects that were not downloaded.
() => {
    const QUESTION = "Your objects have not been downloaded. Discard them?";
    // The elements that close or replace the open file, by the type of their event.
    const DISCARDING = {
        click: [
            "#examples button",
            ":is(.source, #video) .icon-button-wrapper > button:last-of-type", // the cross
            ".source:has(img) .source-selection button",
            ".source .source-selection button:not(:first-of-type)", // the webcam and the clipboard
        ].join(),
        change: ":is(.source, #video) input[type=file]",
        drop: ".source, #video",
    };

    const downloaded = new Set([""]); // fingerprints; the empty one stands for no objects.
    const readFingerprint = (id) => document.querySelector(`#${id} input`).value;

    function hasUnsavedWork() {
        const { isGone, nPendingMarks } = window.connection;
        const isMarking = window.hasUnsentMarks() || nPendingMarks > 0;
        return !isGone && (isMarking || !downloaded.has(readFingerprint("work")));
    }

    async function recordDownload({ target }) {
        if (!target.closest(".download:enabled")) return;
        const offered = readFingerprint("offered");
        if (await window.connection.report()) downloaded.add(offered); // Otherwise, the download fails too.
    }

    function askFirst(event) {
        if (!event.target.closest(DISCARDING[event.type]) || !hasUnsavedWork() || confirm(QUESTION)) return;
        event.preventDefault();
        event.stopImmediatePropagation();
        if (event.type === "change") event.target.value = ""; // The same file can then be chosen again.
    }

    const beforeGradio = { capture: true };
    for (const type of Object.keys(DISCARDING)) window.addEventListener(type, askFirst, beforeGradio);
    window.addEventListener("click", recordDownload, beforeGradio);
    window.addEventListener("beforeunload", (event) => {
        if (hasUnsavedWork()) event.preventDefault();
    });
}
