// The mouse and keyboard events of the demo page. Gradio calls this function when the page has loaded.
//
// Gradio sends an event after a varying delay, so a key can overtake the click before it. It also reports
// neither right clicks nor modifier keys. Events are therefore recorded here, and numbered as they happen.
() => {
    const IMAGES = ".source img, .result img";
    const FIELDS = "#set_mode, #choose, #rename";
    const SHORTCUTS = { n: "new_object", z: "undo", y: "redo" };
    const FRAME_STEPS = { ArrowLeft: -1, ArrowRight: 1 };
    const MIN_STROKE_LENGTH = 6; // pixels of the screen; a shorter drag is a click with an unsteady hand.

    // The events that Gradio has yet to send, by the ID of their widget.
    const BUTTONS = ["mark", "new_object", "delete", "merge", "undo", "redo", "clear", "zoom_out"];
    const pending = Object.fromEntries(BUTTONS.map((id) => [id, []]));
    const imageSizes = new WeakMap();
    let nEvents = 0;
    let drag = null; // the event that pressed the pointer, its path, and its trail once it is a stroke

    // Gradio calls this function for each edit that it sends to the server.
    window.takeEvent = (id) => pending[id]?.shift() ?? { order: ++nEvents };

    window.hasUnsentMarks = () => pending.mark.length > 0;

    function recordButton(event) {
        const id = event.target.closest("button")?.id;
        // The second half of a double click would end the next object too.
        if (event.detail > 1 && ["delete", "merge"].includes(id)) event.stopImmediatePropagation();
        else if (id !== "mark") pending[id]?.push({ order: ++nEvents });
    }

    // A field sends only its last value, so only its last event counts.
    function recordField({ target }) {
        const field = target.closest(FIELDS);
        if (field) pending[field.id] = [{ order: ++nEvents }];
    }

    // While the next visualization loads, the browser shows the last one, but reports a size of 0.
    function recordSize({ target }) {
        if (target.matches?.(IMAGES)) imageSizes.set(target, [target.naturalWidth, target.naturalHeight]);
    }

    // Convert the position of a pointer event to a pixel of an image.
    function locate(image, { clientX, clientY }) {
        const [width, height] = imageSizes.get(image) ?? [image.naturalWidth, image.naturalHeight];
        // The image is centered in its element, and is never upsampled.
        const box = image.getBoundingClientRect();
        const scale = Math.min(box.width / width, box.height / height, 1);
        const x = Math.round((clientX - box.left - box.width / 2) / scale + width / 2);
        const y = Math.round((clientY - box.top - box.height / 2) / scale + height / 2);
        return { x, y, isInside: x >= 0 && x < width && y >= 0 && y < height };
    }

    function startDrag(event) {
        cancelDrag(); // A second finger zooms the page.
        const isSecondFinger = event.pointerType === "touch" && !event.isPrimary;
        if (!event.target.matches(IMAGES) || ![0, 2].includes(event.button) || isSecondFinger) return;
        if (event.target.complete && event.target.naturalWidth === 0) return; // It has failed to load.
        drag = { start: event, path: [locate(event.target, event)], trail: null };
    }

    function continueDrag(event) {
        if (!drag?.start.target.closest(".result")) return;
        if (event.buttons === 0) return finishDrag(); // A menu of the browser has taken the release.
        const { target, clientX, clientY } = drag.start;
        if (!drag.trail) {
            if (Math.hypot(event.clientX - clientX, event.clientY - clientY) < MIN_STROKE_LENGTH) return;
            const trail = `<svg class="trail"><polyline points="${clientX},${clientY}"/></svg>`;
            document.body.insertAdjacentHTML("beforeend", trail);
            drag.trail = document.body.lastElementChild;
        }
        const line = drag.trail.firstElementChild;
        // A busy browser joins several moves into one event, which would cut the corners of the stroke.
        for (const move of event.getCoalescedEvents?.() ?? [event]) {
            drag.path.push(locate(target, move));
            line.setAttribute("points", `${line.getAttribute("points")} ${move.clientX},${move.clientY}`);
        }
    }

    function cancelDrag() {
        drag?.trail?.remove();
        drag = null;
    }

    function finishDrag() {
        if (!drag) return;
        const { start, path, trail } = drag;
        cancelDrag();
        const first = path.findIndex((point) => point.isInside);
        if (first < 0) return;
        const hasModifier = start.shiftKey || start.altKey || start.ctrlKey || start.metaKey;
        pending.mark.push({
            order: ++nEvents,
            x: path[first].x,
            y: path[first].y,
            path: trail ? path.slice(first).map(({ x, y }) => [x, y]) : [],
            is_negative: start.button === 2 || hasModifier,
            is_on_result: start.target.closest(".result") !== null,
        });
        document.getElementById("mark").click();
    }

    // The browser would open a menu, or drag the image away. A long press on a touch screen keeps its menu.
    function preventDefault(event) {
        if (event.pointerType === "touch") cancelDrag();
        else if (event.target.matches?.(IMAGES)) event.preventDefault();
    }

    // The arrow keys change the frame of a video, unless they belong to another slider or to the player.
    function handleArrow(event) {
        const slider = document.querySelector("#frame input[type=range]");
        if (!slider || event.target.matches("input[type=range], video") || event.altKey || event.metaKey) return;
        event.preventDefault();
        slider.stepUp(FRAME_STEPS[event.key]);
        slider.dispatchEvent(new Event("input", { bubbles: true }));
    }

    function handleKey(event) {
        const { target } = event;
        if (target.matches("textarea, input[type=text], input[type=number]") && !target.readOnly) {
            // Enter leaves the field for the name, so that the next key is a shortcut again.
            if (event.key === "Enter" && !event.isComposing && target.closest("#rename")) target.blur();
            return;
        }
        if (Object.hasOwn(FRAME_STEPS, event.key)) return handleArrow(event);
        // On a keyboard without Latin letters, the position of the key counts.
        const isLatin = /^[\x00-\x7f]+$/.test(event.key);
        const letter = (isLatin ? event.key : event.code.replace("Key", "")).toLowerCase();
        if (!Object.hasOwn(SHORTCUTS, letter) || event.repeat || event.altKey) return;
        if ((event.ctrlKey || event.metaKey) && letter === "n") return; // Control-N belongs to the browser.
        if (event.shiftKey && letter !== "z") return;
        event.preventDefault();
        document.getElementById(event.shiftKey ? "redo" : SHORTCUTS[letter]).click();
    }

    const beforeGradio = { capture: true };
    for (const type of ["input", "mousedown", "keydown", "focusout"]) {
        document.addEventListener(type, recordField, beforeGradio);
    }
    document.addEventListener("load", recordSize, beforeGradio);
    document.addEventListener("click", recordButton, beforeGradio);
    document.addEventListener("pointerdown", startDrag, beforeGradio);
    document.addEventListener("pointermove", continueDrag, beforeGradio);
    document.addEventListener("pointerup", finishDrag, beforeGradio);
    document.addEventListener("pointercancel", cancelDrag, beforeGradio);
    document.addEventListener("contextmenu", preventDefault, beforeGradio);
    document.addEventListener("dragstart", preventDefault, beforeGradio);
    document.addEventListener("keydown", handleKey, beforeGradio);
}
